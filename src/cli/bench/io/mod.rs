//! `zvolt bench --io`: measures commits, reads and writes, on scratch zvols or on scratch files in mounted volumes.

mod place;
mod scratch;

use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use zvolt_bench::load::{LOADS, Load, Request};

use self::place::Place;
use crate::cli::current_thread_runtime;
use crate::cli::output::{self, Output, print, print_json};
use crate::model::names;
use crate::serve::scratch::repeat_while;

const SYS: &str = "/sys";
const MIB: u64 = 1 << 20;
/// The name of the path with which the others are compared.
const BY_HAND: &str = "by hand";

/// Whether a signal has asked the command to stop.
static STOP: AtomicBool = AtomicBool::new(false);

/// Options of `zvolt bench --io`.
#[derive(Debug, Args)]
#[group(conflicts_with_all = ["volume", "context", "rounds"])]
pub(super) struct IoOptions {
    /// Measure commits, reads and writes instead of attaching. Takes --pool or --path, and no VOLUME
    #[arg(long, requires = "place")]
    io: bool,
    /// With --io, on a storage host: the pool or dataset in which to make scratch zvols
    #[arg(long, value_name = "POOL", group = "place", requires = "io", value_parser = parse_pool)]
    pool: Option<String>,
    /// With --pool: measure nothing, and only remove what a killed run has left
    #[arg(long, requires = "pool", conflicts_with = "path")]
    clean: bool,
    /// With --io: a folder in a mounted volume, in which to make a scratch file. Needs no privileges. May be repeated
    #[arg(long, value_name = "FOLDER", group = "place", requires = "io")]
    path: Vec<PathBuf>,
    /// With --path: a folder in a volume that you have exported by hand. It is measured too, and the ratios refer to it
    #[arg(
        long,
        value_name = "FOLDER",
        requires = "path",
        conflicts_with = "pool"
    )]
    by_hand: Option<PathBuf>,
    /// With --io: how long each of the five jobs runs on each path
    #[arg(long, value_name = "TIME", default_value = "5s", requires = "io", value_parser = parse_duration)]
    duration: Duration,
    /// With --io: the size of the data on which the jobs work
    #[arg(long, value_name = "SIZE", default_value = "256Mi", requires = "io", value_parser = parse_size)]
    size: u64,
}

/// The result of one job on one path. What this machine cannot see is `None`.
#[derive(Debug, Serialize)]
struct Row {
    job: &'static str,
    path: String,
    block_bytes: usize,
    depth: usize,
    iops: f64,
    mib_per_second: f64,
    /// The median time of a request, in nanoseconds.
    p50: u64,
    p99: u64,
    /// The time that this path needs for the same work, relative to the export by hand.
    ratio: Option<f64>,
    nvme_requests_per_commit: Option<f64>,
    log_writes_per_commit: Option<f64>,
    flushes_skipped: Option<bool>,
}

pub(super) fn run(options: &IoOptions, output: Output) -> Result<()> {
    stop_at_signals().context("install a signal handler")?;
    let report = |places: &[Place]| -> Result<()> {
        let rows = measure_all(places, options)?;
        note(&format!(
            "Reads of {} come from the ARC, the storage host's cache in memory, unless that is smaller. To measure disks, give a larger --size.",
            output::format_size(options.size)
        ));
        match output {
            Output::Json => print_json(&rows),
            Output::Table => print(&tables(&rows)),
        }
    };
    if let Some(pool) = &options.pool {
        if options.clean {
            return scratch::clean(pool);
        }
        note(
            "The NVMe/TCP rows stand for a volume with a filesystem, on a node with --skip-flushes. Otherwise a commit takes one more request.",
        );
        note(
            "NVMe/TCP goes over loopback here. For your network, NFS or a class, use --path in a pod.",
        );
        return scratch::with_places(pool, options.size, report);
    }
    let folders = options
        .path
        .iter()
        .map(|path| (path.display().to_string(), path));
    let by_hand = options
        .by_hand
        .iter()
        .map(|path| (BY_HAND.to_owned(), path));
    let mut places = Vec::new();
    for (name, folder) in folders.chain(by_hand) {
        let place = Place::in_folder(&name, folder);
        places.push(place.with_context(|| folder.display().to_string())?);
    }
    for (filled, place) in places.iter().enumerate() {
        // This is checked again before each file, because different filesystems can share the space of a pool.
        Place::check_room(&places[filled..], options.size)?;
        place.fill(options.size)?;
    }
    // A node with --skip-flushes stops sending them about a second after a publish, and this pod may have only just started.
    let sends_flushes = |place: &Place| place.skips_flushes() == Some(false);
    repeat_while(
        Duration::from_secs(3),
        || places.iter().any(sends_flushes),
        |sends| *sends,
    );
    report(&places)
}

/// Runs each job on all paths before the next job, so that the figures to compare are close in time.
fn measure_all(places: &[Place], options: &IoOptions) -> Result<Vec<Row>> {
    let mut all = Vec::new();
    for load in &LOADS {
        note(&format!("measuring: {}", load.name));
        let mut rows = Vec::new();
        for place in places {
            let row = measure(load, place, options);
            rows.push(row.with_context(|| format!("{} on {}", load.name, place.name))?);
        }
        let by_hand = rows
            .iter()
            .find(|row| row.path == BY_HAND)
            .map(|row| row.iops);
        for row in &mut rows {
            row.ratio = by_hand.map(|iops| iops / row.iops);
        }
        all.append(&mut rows);
    }
    Ok(all)
}

fn measure(load: &Load, place: &Place, options: &IoOptions) -> Result<Row> {
    let flushes_skipped = place.skips_flushes();
    let (nvme_requests, log_writes) = (place.nvme_requests(), place.log_writes());
    let measured = load.run(&place.file, options.size, options.duration, &STOP)?;
    if place.skips_flushes() != flushes_skipped {
        note("the node has turned its flushes on or off: measuring again");
        return measure(load, place, options);
    }
    let per_commit = |before: Option<u64>, after: Option<u64>| {
        let each = after?.checked_sub(before?)? as f64 / measured.requests as f64;
        (load.request == Request::Commit).then_some(each)
    };
    Ok(Row {
        job: load.name,
        path: place.name.clone(),
        block_bytes: load.bytes,
        depth: load.depth,
        iops: measured.iops,
        mib_per_second: measured.iops * load.bytes as f64 / MIB as f64,
        p50: measured.p50,
        p99: measured.p99,
        ratio: None,
        nvme_requests_per_commit: per_commit(nvme_requests, place.nvme_requests()),
        log_writes_per_commit: per_commit(log_writes, place.log_writes()),
        flushes_skipped,
    })
}

fn tables(rows: &[Row]) -> String {
    let figure =
        |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.2}"));
    let ms = |nanos: u64| format!("{:8.3}", nanos as f64 / 1e6);
    let times = rows.iter().map(|row| {
        [
            row.job.to_owned(),
            row.path.clone(),
            format!("{:7.0}", row.iops),
            format!("{:7.1}", row.mib_per_second),
            ms(row.p50),
            ms(row.p99),
            figure(row.ratio),
        ]
    });
    let commits = rows
        .iter()
        .filter(|row| row.job == LOADS[0].name)
        .map(|row| {
            let flushes = match row.flushes_skipped {
                Some(true) => "skipped",
                Some(false) => "sent",
                None => "-",
            };
            [
                row.path.clone(),
                figure(row.nvme_requests_per_commit),
                figure(row.log_writes_per_commit),
                flushes.to_owned(),
            ]
        });
    let times = output::table(
        [
            "JOB", "PATH", "   IOPS", "  MIB/S", " P50, MS", " P99, MS", "RATIO",
        ],
        times,
    );
    let commits = output::table(
        ["EACH COMMIT", "NVME REQUESTS", "LOG WRITES", "FLUSHES"],
        commits,
    );
    format!("{times}\n{commits}")
}

/// Reports progress. A terminal that has gone must not keep the command from removing what it has made.
fn note(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Makes signals set [`STOP`] instead of ending the process.
fn stop_at_signals() -> Result<()> {
    let runtime = current_thread_runtime()?;
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let _entered = runtime.enter();
        let mut signals = signal(kind)?;
        runtime.spawn(async move {
            signals.recv().await;
            STOP.store(true, Ordering::Relaxed);
        });
    }
    thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(())
}

fn parse_pool(text: &str) -> Result<String, &'static str> {
    let name = text.trim_end_matches('/');
    names::is_base(name)
        .then(|| name.to_owned())
        .ok_or("expected a pool or a dataset, such as tank or tank/k8s; for a folder, use --path")
}

/// Splits `1.5 GiB` into its number, and its unit in lower case.
fn split_unit(text: &str) -> Option<(f64, String)> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    Some((
        number.trim().parse().ok()?,
        text[number.len()..].to_ascii_lowercase(),
    ))
}

pub(in crate::cli) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let expected = "expected a time from 100ms to 1h, such as 10s or 2m";
    let (number, unit) = split_unit(text).ok_or(expected)?;
    let seconds = match unit.as_str() {
        "ms" => number / 1000.0,
        "" | "s" | "sec" => number,
        "m" | "min" => number * 60.0,
        "h" => number * 3600.0,
        _ => return Err(expected),
    };
    (0.1..=3600.0)
        .contains(&seconds)
        .then(|| Duration::from_secs_f64(seconds))
        .ok_or(expected)
}

/// Parses a size, and rounds it down to whole MiB. As in ZFS, all units are powers of 1024.
fn parse_size(text: &str) -> Result<u64, &'static str> {
    let expected = "expected a size from 4Mi to 16Ti, such as 512Mi or 8Gi";
    let (number, unit) = split_unit(text).ok_or(expected)?;
    let unit: u64 = match unit.as_str() {
        "" | "b" => 1,
        "k" | "kb" | "ki" | "kib" => 1 << 10,
        "m" | "mb" | "mi" | "mib" => 1 << 20,
        "g" | "gb" | "gi" | "gib" => 1 << 30,
        "t" | "tb" | "ti" | "tib" => 1 << 40,
        _ => return Err(expected),
    };
    let bytes = (number * unit as f64) as u64 / MIB * MIB;
    (4 * MIB..=16 << 40)
        .contains(&bytes)
        .then_some(bytes)
        .ok_or(expected)
}

/// Treats the text as each option's value, and as each of the kernel's counters.
#[cfg(debug_assertions)]
pub(in crate::cli) fn fuzz(text: &str) {
    let _ = (parse_pool(text), parse_duration(text));
    let _ = (place::parse_requests(text), place::parse_log_writes(text));
    if let Ok(bytes) = parse_size(text) {
        assert_eq!(parse_size(&output::format_size(bytes)), Ok(bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_read_as_people_type_them_and_the_two_benchmarks_do_not_mix() {
        assert_eq!(parse_size("1.5 GiB"), Ok(1536 * MIB));
        assert_eq!(parse_duration("2m"), parse_duration("120"));
        for (options, is_valid) in [
            ("pvc-1 --rounds 3", true),
            ("--io --pool tank/k8s --size 1g --duration 500ms", true),
            ("--io --path . --path /b/ --by-hand /c -o json", true),
            ("--io --pool tank --clean", true),
            ("--io --path /a --clean", false),
            ("", false),
            ("--io", false),
            ("--pool tank", false),
            ("pvc-1 --io", false),
            ("pvc-1 --size 1G", false),
            ("--io --pool tank --rounds 3", false),
            ("--io --pool tank --path /a", false),
            ("--io --pool tank --by-hand /a", false),
            ("--io --pool /data", false),
            ("--io --pool tank --duration 0", false),
        ] {
            let line = format!("zvolt bench {options}");
            let parsed = crate::cli::command().try_get_matches_from(line.split_whitespace());
            assert_eq!(parsed.is_ok(), is_valid, "{line}");
        }
    }
}
