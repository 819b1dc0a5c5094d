//! The figures of `cargo lab bench pods` that need no real kubelet.

mod burst;
mod crowd;
mod memory;

use std::fs::File;
use std::io::Write;

/// Whether the benchmark runs in its short form.
fn is_short() -> bool {
    let pods = std::env::var("ZVOLT_BENCH_PODS").map(|pods| pods.parse::<u16>().unwrap());
    pods.is_ok_and(|pods| pods < 30)
}

fn record(figure: &str, variant: &str, values: Vec<f64>) {
    crate::print_uncaptured(&format!("{figure}, {variant}: {values:.2?}"));
    if let Some(path) = std::env::var_os("ZVOLT_BENCH_FIGURES") {
        let line = serde_json::json!({"figure": figure, "variant": variant, "values": values});
        let file = File::options().create(true).append(true).open(path);
        writeln!(file.unwrap(), "{line}").unwrap();
    }
}
