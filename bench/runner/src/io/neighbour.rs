//! What a limit is for: the commits of one volume, while another volume of the pool writes all it can.

use anyhow::{Result, ensure};
use zvolt_support::progress;

use super::fio::{self, COMMIT, DEEP_WRITE};
use super::report::Report;
use super::series::{Series, turns};
use super::volumes::Volumes;
use crate::bars::{Bar, Figure};
use crate::measure::NODE;

/// The limit of the neighbour. Emulated machines write some twenty times as much without it.
const LIMIT: &str = "1Mi";

pub(super) fn measure(volumes: &Volumes<'_>, report: &mut Report) -> Result<()> {
    let own = volumes.block("own", NODE, &[])?;
    let neighbours = [
        volumes.block("neighbour without a limit", NODE, &[])?,
        volumes.block(
            &format!("neighbour with writeBandwidth {LIMIT}"),
            NODE,
            &[("writeBandwidth", LIMIT)],
        )?,
    ];
    own.wait_for_write_through()?;
    // The lab's commands run in this control group.
    neighbours[1].wait_until("grep -qs \"^$device \" /sys/fs/cgroup/system.slice/io.max")?;
    neighbours.iter().chain([&own]).try_for_each(fio::fill)?;
    let mut series = [
        Series::new(&neighbours[0].name)?,
        Series::new(&neighbours[1].name)?,
    ];
    progress::part("commits beside a neighbour", || {
        for index in turns(2, 3) {
            let neighbour = &neighbours[index];
            let mut load = own
                .vm
                .spawn(&DEEP_WRITE.command([neighbour], "--runtime=600"))?;
            neighbour.wait_until("{ read -r _ _ _ _ now _ < /sys/dev/block/$device/stat; (( now > ${first:=$now} + 16 )); }")?;
            COMMIT.run_once(&own, 10, &mut series[index])?;
            ensure!(
                !load.is_done()?,
                "the neighbour has stopped writing: {:?}",
                load.wait()?
            );
            load.stop()?;
            own.vm.run("pidwait -x fio")?;
            volumes.storage().ok("zpool sync")?;
        }
        Ok(())
    })?;
    report.add_table("commit 4 KiB beside a neighbour", &series, &[]);
    let [free, limited] = series.map(|series| series.milliseconds_at(99.0));
    let detail = format!("{limited:.1} ms, and {free:.1} ms beside one without a limit");
    report.add_figure(Figure::new(
        "p99 beside a limited neighbour",
        limited / free,
        Bar::AtMost(0.5),
        &detail,
    ));
    Ok(())
}
