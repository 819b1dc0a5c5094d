//! What a trim costs: the commits of a volume while it is trimmed, and while it is not.

use anyhow::{Result, ensure};
use zvolt_lab::install::DRIVER;
use zvolt_support::progress;

use super::fio::{self, COMMIT};
use super::report::Report;
use super::series::{Series, turns};
use super::volumes::{Mounted, Volumes};
use crate::bars::{Bar, Figure};
use crate::measure::NODE;

const SECONDS: u32 = 30;

pub(super) fn measure(volumes: &Volumes<'_>, report: &mut Report) -> Result<()> {
    let own = volumes.block("own", NODE, &[("trimInterval", "off")])?;
    own.wait_for_write_through()?;
    fio::fill(&own)?;
    let mut series = [Series::new("alone")?, Series::new("beside a trim")?];
    let mut discarded = 0;
    progress::part("commits beside a trim", || {
        for index in turns(2, 4) {
            // Both kinds of round follow the same work, which leaves deleted data in each block group.
            own.vm.ok(&format!(
                "set -e; cd {}; fallocate -l 880M filler; for at in $(seq 0 110 770); do \
                 dd if=/tmp/random of=filler bs=1M seek=$at oflag=direct conv=notrunc status=none; done; rm filler; sync -f .",
                own.folder
            ))?;
            volumes.storage().ok("zpool sync")?;
            if index == 0 {
                COMMIT.run_once(&own, SECONDS, &mut series[0])?;
                continue;
            }
            // The trim begins once fio writes. On a volume that is being written, it has the pace of one in the background.
            let before = discarded_mib(&own)?;
            let trim = own.vm.spawn(&format!(
                "stat=/sys/dev/block/$(mountpoint -d {})/stat; \
                 until read -r _ _ _ _ now _ < $stat; (( now > ${{first:=$now}} + 16 )); do sleep 0.5; done; {DRIVER} trim",
                own.folder
            ))?;
            COMMIT.run_once(&own, SECONDS, &mut series[1])?;
            let meanwhile = discarded_mib(&own)? - before;
            let ended = trim.wait()?;
            ensure!(
                ended.status == 0 && meanwhile > 0,
                "nothing was trimmed beside the writer: {ended:?}"
            );
            discarded += meanwhile;
        }
        Ok(())
    })?;
    report.add_table("commit 4 KiB beside a trim", &series, &[]);
    let [usual, beside] = series.map(|series| series.milliseconds_at(99.0));
    let detail =
        format!("{beside:.1} ms while {discarded} MiB were discarded, and {usual:.1} ms alone");
    report.add_figure(Figure::new(
        "p99 beside a trim",
        beside / usual,
        Bar::AtMost(1.5),
        &detail,
    ));
    Ok(())
}

fn discarded_mib(volume: &Mounted<'_>) -> Result<u64> {
    let script = format!(
        "awk '{{ print $14 }}' /sys/dev/block/$(mountpoint -d {})/stat",
        volume.folder
    );
    Ok(volume.vm.ok(&script)?.trim().parse::<u64>()? >> 11)
}
