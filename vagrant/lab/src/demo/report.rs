//! What the demo prints.

use std::fmt::Write as _;

use serde::Serialize;

/// What the demo saw.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Every step of every call, in order.
    pub steps: Vec<Row>,
    /// Every call, with the time that its caller waited.
    pub calls: Vec<Row>,
    /// SHA-256 of what was written on node0 and read on node1.
    pub checksum: String,
    /// The error of a write on node0 after it was fenced.
    pub fenced: String,
}

/// A row of a table.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    /// The call.
    pub call: String,
    /// The step, or the call itself.
    pub name: String,
    /// The machine.
    pub host: String,
    /// Milliseconds.
    pub ms: f64,
}

impl Report {
    /// Tables and a summary for a terminal, at most 80 columns wide.
    pub fn text(&self) -> String {
        let mut out = String::new();
        let _ = writeln!(
            out,
            "{:<26} {:<24} {:<9} {:>9}",
            "OPERATION", "STEP", "HOST", "ms"
        );
        let mut last = None;
        for row in &self.steps {
            let here = Some((&row.call, &row.host));
            let call = if last == here { "" } else { row.call.as_str() };
            last = here;
            let _ = writeln!(
                out,
                "{call:<26} {:<24} {:<9} {:>9.2}",
                row.name, row.host, row.ms
            );
        }
        let _ = writeln!(
            out,
            "\n{:<51} {:<9} {:>9}",
            "WHOLE CALL, AS ITS CALLER WAITED FOR IT", "HOST", "ms"
        );
        for row in &self.calls {
            let _ = writeln!(out, "{:<51} {:<9} {:>9.2}", row.name, row.host, row.ms);
        }
        out + &self.summary()
    }

    fn summary(&self) -> String {
        let mount = |nth| {
            let calls = [
                "ControllerPublishVolume",
                "NodeStageVolume",
                "NodePublishVolume",
            ];
            calls.iter().map(|call| self.seconds(call, nth)).sum()
        };
        let rows = [
            (
                "create a volume of 1 GiB with ext4",
                self.seconds("CreateVolume", 0),
            ),
            ("export it to node0, connect and mount", mount(0)),
            (
                "fence node0, which still has it mounted",
                self.seconds("ControllerUnpublishVolume", 0),
            ),
            ("check it, export it to node1, connect and mount", mount(1)),
            ("delete it", self.seconds("DeleteVolume", 0)),
        ];
        let mut out = String::from("\nSUMMARY\n");
        for (what, seconds) in rows {
            let _ = writeln!(out, "  {what:<50} {seconds:>6.2} s");
        }
        let error = self.fenced.rsplit(": ").next().unwrap_or_default();
        let _ = writeln!(
            out,
            "\nnode1 read what node0 had written: SHA-256 {:.16}…\n\
             node0 could not write any more after it was fenced: {error}\n\
             Nothing is left of the volume in ZFS, configfs, sysfs and the mount tables.\n\n\
             These times are from a debug build with cold caches. To go on:\n  \
             cargo lab up --kubernetes   starts a cluster with zvolt, to try things on\n  \
             cargo lab bench --quick     measures an optimised build\n  \
             cargo lab test              runs the tests",
            self.checksum
        );
        out
    }

    /// How long the `nth` call of a name took, counted from 0.
    fn seconds(&self, call: &str, nth: usize) -> f64 {
        let row = self.calls.iter().filter(|row| row.name == call).nth(nth);
        row.map_or(f64::NAN, |row| row.ms / 1e3)
    }
}
