//! Measures what a closed storage host costs a pooled volume. The host changes its mode several times while the node stays admitted, so
//! that both modes meet the same conditions.

use anyhow::Result;
use zvolt_bench::job::Work;
use zvolt_bench::sample::{Sample, Side};
use zvolt_lab::fleet::Member;

use super::measure::{Bench, NODE};

const MODES: [&str; 4] = ["closed", "open", "open", "closed"];
const REPEATS: usize = 2;

impl Bench<'_> {
    /// Stage and publish of a pooled volume, with and without keys. Leaves `storage` running.
    pub(super) fn closed(&mut self, storage: &Member<'_>) -> Result<Vec<Sample>> {
        let id = self.volume("ext4", "pooled")?;
        let volume = self.admitted(&id, "ext4", NODE)?;
        let mut samples = Vec::new();
        for mode in MODES.repeat(REPEATS) {
            self.restart(&storage.clone().with_access(Some(mode)))?;
            let mut measured = self.job(NODE, self.effort.others, Work::Warm(volume.clone()))?;
            measured.retain(|sample| sample.side == Side::Driver && sample.what == "attach");
            samples.extend(
                measured
                    .into_iter()
                    .map(|sample| sample.renamed(&format!("attach when {mode}"))),
            );
        }
        self.restart(storage)?;
        self.controller.controller_unpublish(&id, NODE)?;
        self.controller.delete(&id)?;
        Ok(samples)
    }
}
