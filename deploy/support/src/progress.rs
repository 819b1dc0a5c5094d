//! Tells on standard error what the program does and how long each part takes.

use std::fmt::Display;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

/// How many parts have begun.
static BEGUN: AtomicUsize = AtomicUsize::new(0);

/// Does one part of the work. Tells when it begins, and at its end how long it took.
pub fn part<T>(name: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let number = BEGUN.fetch_add(1, Ordering::Relaxed) + 1;
    eprintln!("==> {name}");
    let begin = Instant::now();
    let outcome = work();
    let time = duration(begin.elapsed());
    let result = match &outcome {
        Ok(_) => format!("done in {time}"),
        Err(_) => format!("FAILED after {time}"),
    };
    // Below another part's lines it would not be clear which one has ended.
    let is_newest = BEGUN.load(Ordering::Relaxed) == number;
    match is_newest {
        true => eprintln!("    {result}"),
        false => eprintln!("    {result}: {name}"),
    }
    outcome
}

/// Tells something about the present part.
pub fn note(text: impl Display) {
    eprintln!("    {text}");
}

/// A duration for people.
pub fn duration(duration: Duration) -> String {
    let (seconds, whole) = (duration.as_secs_f64(), duration.as_secs());
    match seconds < 90.0 {
        true => format!("{seconds:.1} s"),
        false => format!("{} min {:02} s", whole / 60, whole % 60),
    }
}
