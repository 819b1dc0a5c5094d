//! A measured figure with its goal.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The goal for a figure.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Bar {
    /// The figure is only reported.
    None,
    /// The smallest value that meets it.
    AtLeast(f64),
    /// The largest value that meets it.
    AtMost(f64),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Figure {
    name: String,
    value: f64,
    bar: Bar,
    detail: String,
}

impl Figure {
    pub(crate) fn new(name: &str, value: f64, bar: Bar, detail: &str) -> Self {
        Self {
            name: name.to_owned(),
            value,
            bar,
            detail: detail.to_owned(),
        }
    }

    pub(crate) fn is_ok(&self) -> bool {
        match self.bar {
            Bar::None => true,
            Bar::AtLeast(bar) => self.value >= bar,
            Bar::AtMost(bar) => self.value <= bar,
        }
    }

    /// Its line in a table in Markdown.
    pub(crate) fn row(&self) -> String {
        let (verdict, bar) = self.verdict_and_bar();
        format!(
            "| {} | {} | {:.2} | {bar} | {verdict} |\n",
            self.name, self.detail, self.value
        )
    }

    fn verdict_and_bar(&self) -> (&'static str, String) {
        let bar = match self.bar {
            Bar::None => "no bar".to_owned(),
            Bar::AtLeast(bar) => format!("at least {bar}"),
            Bar::AtMost(bar) => format!("at most {bar}"),
        };
        (if self.is_ok() { "ok" } else { "short" }, bar)
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verdict, bar) = self.verdict_and_bar();
        write!(
            f,
            "{verdict:<7}{:<38}{:>7.2}  {bar:<14}{}",
            self.name, self.value, self.detail
        )
    }
}
