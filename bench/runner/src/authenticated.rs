//! Measures what it costs that a node has to authenticate, and that its connection is encrypted.

use anyhow::Result;
use zvolt_bench::job::Work;
use zvolt_bench::sample::Sample;
use zvolt_lab::Lab;
use zvolt_lab::fleet::{Member, STORAGE};
use zvolt_lab::orchestrator::Wanted;

use super::measure::{Bench, NODE};

/// The folder with the secret on the storage host.
const FOLDER: &str = "/etc/zvolt-bench-secrets";
/// The name and the content of the secret.
const SECRET: (&str, &str) = ("bench", "a secret of more than 32 bytes, for the benchmark");

/// The driver on the storage host, with the secret. It is closed, as in a new installation.
pub(super) fn storage(lab: &Lab) -> Result<Member<'_>> {
    let (name, secret) = SECRET;
    let write = format!("mkdir -p {FOLDER} && echo '{secret}' > {FOLDER}/{name}");
    lab.vm(STORAGE).ok(&write)?;
    Ok(Member::storage(lab).with_node_secrets(FOLDER))
}

impl Bench<'_> {
    /// Stage, publish and read of volumes with a connection each.
    pub(super) fn authenticated(&self) -> Result<Vec<Sample>> {
        let tlshd = |verb: &str| {
            let command = format!("systemctl {verb} tlshd");
            let mut machines = [STORAGE, NODE].into_iter();
            machines.try_for_each(|name| self.lab.vm(name).ok(&command).map(drop))
        };
        tlshd("start")?;
        let mut volumes = Vec::new();
        for method in [None, Some("mutual-chap"), Some("tls")] {
            let name = format!("pvc-bench-{}", method.unwrap_or("plain"));
            let wanted = Wanted::named(&name).per_volume();
            let wanted = match method {
                Some(method) => wanted.parameter("authentication", method),
                None => wanted,
            };
            let id = self.controller.create(&wanted)?.volume_id;
            let mut volume = self.admitted(&id, "ext4", NODE)?;
            volume.secrets = [(SECRET.0.to_owned(), SECRET.1.to_owned())].into();
            volumes.push(volume);
        }
        let samples = self.job(
            NODE,
            self.effort.others,
            Work::Authenticated(volumes.clone()),
        )?;
        for volume in volumes {
            self.controller.controller_unpublish(&volume.id, NODE)?;
            self.controller.delete(&volume.id)?;
        }
        tlshd("stop")?;
        Ok(samples)
    }
}
