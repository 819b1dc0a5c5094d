//! Decides which settings the disk of a volume should have. Nothing here does any I/O.

use std::collections::HashMap;

use uuid::Uuid;
use zvolt_kernel::block::Disk;
use zvolt_kernel::cgroup::Amounts;

use crate::model::io_limits::IoLimits;
use crate::model::trim::TrimInterval;
use crate::node::relocations::NamespaceName;

/// Who has sent an instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The controller, with an admission of direct attach.
    Controller,
    /// The agent of the storage host with this name.
    Host(String),
}

/// What the controller or an agent says about the I/O of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Instruction {
    /// The namespace that an agent means; `None` for a zvol of this machine. The controller always means the disk that is in use.
    pub(crate) namespace: Option<NamespaceName>,
    pub(crate) nsid: u32,
    pub(crate) limits: IoLimits,
    pub(crate) trim_interval: Option<TrimInterval>,
    pub(crate) may_skip_flushes: bool,
}

/// The settings of a disk. The default is what a new disk has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) rule: Amounts,
    /// Whether the disk has a mark that tells the next process that its limits were removed on purpose.
    pub(super) is_marked_unlimited: bool,
    /// The UUID and the ID of the namespace, if its flushes are skipped.
    pub(super) skip_flushes: Option<(Uuid, u32)>,
}

/// How far the wait has come for the writes that a disk has accepted while its flushes were off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Drain {
    #[default]
    NotRunning,
    Running,
    Done,
}

/// Everything that decides the settings of a volume.
#[derive(Debug, Default)]
pub(super) struct Facts {
    /// The disk that was published last. It is still known after the unstage, so that its settings can be undone.
    pub(super) disk: Option<Disk>,
    /// True from the first publish until the unstage. Nothing is set earlier, because each change stalls the disk for a moment.
    pub(super) is_published: bool,
    /// Whether the limits are off until the next publish, because the last pod has ended and its data has to be written.
    pub(super) are_limits_lifted: bool,
    /// The namespaces that must never skip flushes again.
    pub(super) barred: HashMap<Uuid, Drain>,
    /// The last instruction of each sender. The newest is at the end.
    pub(super) instructions: Vec<(Sender, Instruction)>,
    /// The namespace of the disk; `None` for a zvol.
    namespace: Option<NamespaceName>,
    /// The limits, once they are known. They stay when their instruction is withdrawn.
    rule: Option<Amounts>,
    /// Whether kubelet may repeat a context that has limits.
    may_context_limit: bool,
}

fn rule_of(limits: IoLimits) -> Amounts {
    Amounts {
        requests: [limits.read_iops, limits.write_iops],
        bytes: [limits.read_bandwidth, limits.write_bandwidth],
    }
}

/// Leaves out a limit on requests that is far above what the bandwidth lets through.
///
/// Linux multiplies that limit by the time that a request has waited, and holds the request for good once the product exceeds 31 bits
/// (`tg_within_iops_limit`). A request has less than 4 GiB, so with 16 bytes for each allowed request the product stays within 28 bits.
fn without_needless_limits(mut rule: Amounts) -> Amounts {
    for (requests, bytes) in rule.requests.iter_mut().zip(rule.bytes) {
        if bytes > 0 && *requests > bytes / 16 {
            *requests = 0;
        }
    }
    rule
}

impl Facts {
    /// Replaces the instruction of a sender. `None` withdraws it.
    pub(super) fn instruct(&mut self, sender: &Sender, instruction: Option<Instruction>) {
        self.instructions.retain(|(earlier, _)| earlier != sender);
        let Some(instruction) = instruction else {
            return;
        };
        if self.is_meant(sender, &instruction) {
            self.rule = Some(rule_of(instruction.limits));
        }
        self.instructions.push((sender.clone(), instruction));
    }

    /// Notes that pods use `disk`. `inherited` is the rule that an earlier process has left on it, and is empty if that process has removed
    /// the limits. The limits of the publish `context` count only if no others are known, because kubelet repeats old contexts.
    pub(super) fn publish(
        &mut self,
        disk: Disk,
        namespace: Option<NamespaceName>,
        inherited: Option<Amounts>,
        context: Option<IoLimits>,
    ) {
        if !self.is_published || self.disk != Some(disk) {
            (self.disk, self.namespace, self.is_published) = (Some(disk), namespace, true);
            let instructed = self
                .newest_first()
                .next()
                .map(|newest| rule_of(newest.limits));
            self.rule = instructed.or(inherited);
            self.may_context_limit = inherited.is_some();
        }
        self.rule = self.rule.or(context.map(rule_of));
        self.may_context_limit |= context.is_some_and(|limits| !limits.is_empty());
        self.are_limits_lifted = false;
    }

    /// The settings that the disk should have.
    pub(super) fn settings(&self) -> Settings {
        let rule = self.rule.unwrap_or_default();
        // A write that has lost its flag FUA could wait for its limit for minutes, where no drain sees it. A lifted limit counts too,
        // because it can come back.
        let limits_writes = rule.requests[1] > 0 || rule.bytes[1] > 0;
        let permission = self.newest_first().find(|given| given.may_skip_flushes);
        let skip_flushes = permission
            .and_then(|given| Some((given.namespace.as_ref()?.uuid, given.nsid)))
            .filter(|(uuid, _)| !limits_writes && !self.barred.contains_key(uuid));
        // An unstage leaves the flushes alone. The disk usually goes away next, and the permission with it.
        if !self.is_published {
            return Settings {
                skip_flushes,
                ..Settings::default()
            };
        }
        Settings {
            rule: match self.are_limits_lifted {
                true => Amounts::default(),
                false => without_needless_limits(rule),
            },
            is_marked_unlimited: rule.is_empty() && self.may_context_limit,
            skip_flushes,
        }
    }

    fn is_meant(&self, sender: &Sender, instruction: &Instruction) -> bool {
        *sender == Sender::Controller || instruction.namespace == self.namespace
    }

    /// The instructions that are about this disk.
    pub(super) fn newest_first(&self) -> impl Iterator<Item = &Instruction> {
        let all = self.instructions.iter().rev();
        all.filter(|(sender, given)| self.is_meant(sender, given))
            .map(|(_, given)| given)
    }
}

#[cfg(test)]
mod tests {
    use zvolt_kernel::block::DevId;

    use super::*;

    const DISK: Disk = Disk {
        id: DevId {
            major: 259,
            minor: 1,
        },
        inode: 1,
    };

    fn namespace(number: u128) -> Option<NamespaceName> {
        Some(NamespaceName {
            nqn: "nqn.a".into(),
            uuid: Uuid::from_u128(number),
        })
    }

    fn writes(write_iops: u64) -> IoLimits {
        IoLimits {
            write_iops,
            ..IoLimits::default()
        }
    }

    fn permission(number: u128, write_iops: u64) -> Option<Instruction> {
        Some(Instruction {
            trim_interval: None,
            namespace: namespace(number),
            nsid: 7,
            limits: writes(write_iops),
            may_skip_flushes: true,
        })
    }

    #[test]
    fn io_limit_that_would_overflow_in_the_kernel_is_not_set_or_kept() {
        for (iops, write_bandwidth, set) in [
            (1_000_000_000, 1 << 20, 0),
            (1_000_000_000, 0, 1_000_000_000),
            (500, 64 << 10, 500),
        ] {
            let limits = IoLimits {
                write_bandwidth,
                ..writes(iops)
            };
            for inherited in [None, Some(rule_of(limits))] {
                let mut facts = Facts::default();
                facts.publish(DISK, namespace(1), inherited, Some(limits));
                assert_eq!(facts.settings().rule.requests, [0, set]);
                assert_eq!(facts.settings().rule.bytes, [0, write_bandwidth]);
            }
        }
    }

    #[test]
    fn io_limit_of_a_context_counts_only_if_no_other_is_known() {
        let (mut facts, host) = (Facts::default(), Sender::Host("a".into()));
        let publish = |facts: &mut Facts, inherited: Option<Amounts>| {
            facts.publish(DISK, namespace(1), inherited, Some(writes(10)));
            facts.settings().rule.requests[1]
        };
        assert_eq!(publish(&mut facts, Some(rule_of(writes(20)))), 20);
        for (instruction, limit) in [
            (permission(2, 30), 20),
            (permission(1, 0), 0),
            (permission(1, 40), 40),
            (None, 40),
        ] {
            facts.instruct(&host, instruction);
            assert_eq!(publish(&mut facts, None), limit);
        }
        facts.is_published = false;
        assert_eq!(facts.settings(), Settings::default());
        assert_eq!(publish(&mut facts, None), 10);
    }

    #[test]
    fn rule_14_flushes_are_skipped_only_with_a_permission_and_no_write_limit() {
        let (mut facts, host) = (Facts::default(), Sender::Host("a".into()));
        facts.instruct(&host, permission(1, 0));
        assert_eq!(facts.settings().skip_flushes, None);
        facts.publish(DISK, namespace(1), None, None);
        for instruction in [permission(2, 0), permission(1, 10), None] {
            assert_eq!(facts.settings().skip_flushes, Some((Uuid::from_u128(1), 7)));
            facts.instruct(&host, instruction);
            assert_eq!(facts.settings().skip_flushes, None);
            facts.instruct(&host, permission(1, 0));
        }
        facts.barred.insert(Uuid::from_u128(1), Drain::Done);
        assert_eq!(facts.settings().skip_flushes, None);
    }

    #[test]
    fn io_limit_is_lifted_until_the_next_publish_and_only_its_removal_is_marked() {
        let (mut facts, host) = (Facts::default(), Sender::Host("a".into()));
        facts.publish(DISK, namespace(1), None, Some(writes(10)));
        facts.are_limits_lifted = true;
        facts.instruct(&host, permission(1, 20));
        assert_eq!(facts.settings(), Settings::default());
        facts.publish(DISK, namespace(1), None, Some(writes(10)));
        assert_eq!(facts.settings().rule, rule_of(writes(20)));
        facts.instruct(&host, permission(1, 0));
        assert!(facts.settings().is_marked_unlimited);

        // The next process adopts a disk without a rule, with the mark or without it.
        for (inherited, limit) in [(Some(Amounts::default()), 0), (None, 10)] {
            let mut facts = Facts::default();
            facts.publish(DISK, namespace(1), inherited, None);
            facts.publish(DISK, namespace(1), None, Some(writes(10)));
            assert_eq!(facts.settings().rule, rule_of(writes(limit)));
            assert_eq!(facts.settings().is_marked_unlimited, limit == 0);
        }
    }
}
