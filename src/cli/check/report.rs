//! What `zvolt check` has found, as JSON and as text.

use serde::Serialize;

use crate::cli::output::escape_control;
use crate::model::parameters::printable;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    /// Kubernetes, Nomad or the driver would refuse it or misread it.
    Error,
    /// It would be accepted, but is probably not what was meant.
    Warning,
}

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    /// `None` if it is about the whole file.
    pub(super) line: Option<usize>,
    pub(super) severity: Severity,
    pub(super) message: String,
}

/// Findings in the order of their lines.
#[derive(Debug, Default, Serialize)]
pub(super) struct Findings(pub(super) Vec<Finding>);

impl Findings {
    pub(super) fn error(&mut self, line: impl Into<Option<usize>>, message: impl Into<String>) {
        self.add(line.into(), Severity::Error, message.into());
    }

    pub(super) fn warn(&mut self, line: usize, message: impl Into<String>) {
        self.add(Some(line), Severity::Warning, message.into());
    }

    fn add(&mut self, line: Option<usize>, severity: Severity, message: String) {
        let at = self.0.partition_point(|other| other.line <= line);
        let finding = Finding {
            line,
            severity,
            message,
        };
        self.0.insert(at, finding);
    }

    pub(super) fn count(&self, severity: Severity) -> usize {
        self.0.iter().filter(|f| f.severity == severity).count()
    }
}

/// A class, or the volume of a Nomad file.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ObjectReport {
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) line: usize,
    /// The name of the class's driver, if that is not zvolt. Such a class is not judged.
    pub(super) other_driver: Option<String>,
    pub(super) findings: Findings,
    /// The class that does the same with zvolt, in YAML.
    pub(super) converted: Option<String>,
}

impl ObjectReport {
    pub(super) fn new(kind: &'static str, name: &str, line: usize) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            line,
            other_driver: None,
            findings: Findings::default(),
            converted: None,
        }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct FileReport {
    pub(super) file: String,
    /// What is wrong outside of any class or volume.
    pub(super) findings: Findings,
    pub(super) objects: Vec<ObjectReport>,
}

impl FileReport {
    pub(super) fn new(name: &str) -> Self {
        Self {
            file: name.to_owned(),
            findings: Findings::default(),
            objects: Vec::new(),
        }
    }

    pub(super) fn count(&self, severity: Severity) -> usize {
        let of_objects = self.objects.iter().map(|o| o.findings.count(severity));
        self.findings.count(severity) + of_objects.sum::<usize>()
    }

    /// One line for each finding, in the form that editors and CI systems link to the source. An object without errors gets a line too.
    pub(super) fn lines(&self) -> String {
        let mut text = String::new();
        let mut add = |line: Option<usize>, label: &str, message: &str| {
            let line = line.map(|line| format!(":{line}")).unwrap_or_default();
            text += &escape_control(&format!("{}{line}: {label}: {message}", self.file));
            text.push('\n');
        };
        let label = |finding: &Finding| match finding.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };
        for object in &self.objects {
            let subject = format!("{} {}", object.kind, printable(&object.name));
            if let Some(driver) = &object.other_driver {
                let message = format!("{subject} is for the driver {}", printable(driver));
                let outcome = match object.converted {
                    Some(_) => "converted",
                    None => "not checked",
                };
                add(Some(object.line), outcome, &message);
            } else if object.findings.count(Severity::Error) == 0 {
                add(Some(object.line), "ok", &subject);
            }
            for finding in &object.findings.0 {
                let message = format!("{subject}: {}", finding.message);
                add(finding.line, label(finding), &message);
            }
        }
        for finding in &self.findings.0 {
            add(finding.line, label(finding), &finding.message);
        }
        text
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) errors: usize,
    warnings: usize,
    files: Vec<FileReport>,
}

impl Report {
    pub(super) fn new(files: Vec<FileReport>) -> Self {
        let count = |severity| files.iter().map(|file| file.count(severity)).sum();
        Self {
            errors: count(Severity::Error),
            warnings: count(Severity::Warning),
            files,
        }
    }

    fn objects(&self) -> impl Iterator<Item = &ObjectReport> {
        self.files.iter().flat_map(|file| &file.objects)
    }

    pub(super) fn lines(&self) -> String {
        self.files.iter().map(FileReport::lines).collect()
    }

    pub(super) fn summary(&self) -> String {
        let others = self.objects().filter(|o| o.other_driver.is_some()).count();
        let checked = self.objects().count() - others;
        let others = match others {
            0 => String::new(),
            _ => format!(", {others} for other drivers"),
        };
        let plural = |count: usize| if count == 1 { "" } else { "s" };
        format!(
            "{checked} checked{others}, {} error{}, {} warning{}\n",
            self.errors,
            plural(self.errors),
            self.warnings,
            plural(self.warnings)
        )
    }

    /// zvolt's classes for those of other drivers, as a stream of YAML documents.
    pub(super) fn converted_classes(&self) -> String {
        let classes = self.objects().filter_map(|o| o.converted.as_ref());
        classes.map(|class| format!("---\n{class}")).collect()
    }
}
