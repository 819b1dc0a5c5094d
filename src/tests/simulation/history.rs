//! Turns a seed into modes, operations and faults. Pure, so a seed repeats them whatever the product does.

use std::time::Duration;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};

use super::network::{API, CONTROLLERS, HOSTS, NODES};
use super::node::Attach;
use super::scenarios;
use super::steps::{FAILOVER_STEPS, MOVE_STEPS};
use crate::model::host_access::AccessLevel;
use crate::ops::fault::Side;

const OPERATIONS: usize = 30;
/// Each history also has one condition, such as a full pool.
const FAULTS: usize = 3;
const MOST_CLAIMS: usize = 3;

#[derive(Debug, Clone, Copy)]
pub(super) struct Modes {
    pub attach: Attach,
    pub access: Option<AccessLevel>,
    /// The last storage host has no TLS and cannot pause a namespace, and the last node has no TLS.
    pub hosts_differ: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Ext4,
    Raw,
    Nfs,
}

/// Hosts are given by their number.
#[derive(Debug, Clone, Copy)]
pub(super) struct Class {
    pub kind: Kind,
    pub host: usize,
    pub has_replica: bool,
    pub is_encrypted: bool,
    pub is_write_back: bool,
    pub is_pooled: bool,
    pub is_thick: bool,
    /// Its replica, if it has one, is in one group with others of its host.
    pub is_grouped: bool,
    pub keeps_deleted: bool,
}

/// What a user does with a claim.
#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    Create(Class),
    /// Creates it as a clone of this claim.
    Clone(usize),
    /// Creates it from a new snapshot of this claim.
    Restore(usize),
    /// Creates it from what the trash has of this claim, if it has anything.
    FromTrash(usize),
    Delete,
    Expand,
    RotateKey,
    Snapshot,
    DeleteSnapshot,
    /// Replaces its pods at once, as a ReplicaSet does.
    RunOn(usize),
    AddPod(usize),
    StopPods,
    /// Its pod writes so many blocks.
    Fill(u64),
    /// To the next host, or to the one after that.
    Move(usize),
    CancelMove,
    FailOver,
    /// Fails over with `--host-is-off` for this host, whether that is true or not.
    DeclareOff(usize),
    CancelFailover,
    Resync,
    /// Drains its host to the next one, and uncordons it after half a minute.
    Drain,
    /// Restarts the agent of its host with another rotation of the nodes' keys.
    RotateLogins,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    Kill(&'static str),
    /// The pool of a storage host is imported so much after the boot.
    PowerCut(&'static str, Duration),
    Cut(&'static str, &'static str),
    StoreAway,
    StoreLags(&'static str),
    StoreLosesAnswers(&'static str),
    /// The store goes back to the time at which the fault began.
    StoreRestored,
    /// The same, but the fault begins when this step is next reached.
    StoreRestoredTo(&'static str),
    /// Strikes whoever next reaches a step whose name begins like this.
    KillAt(&'static str, Side),
    PowerCutAt(&'static str, Side),
    /// Leaves so many blocks free.
    NearlyFull(usize, u64),
    Hung(usize),
    ForeignSnapshots(usize),
    /// A program snapshots all pools every so many seconds, and keeps the last two. With `is_allowed`, the pools have the setting that
    /// lets zvolt destroy such snapshots.
    SnapshotTool {
        seconds: u64,
        is_allowed: bool,
    },
    KeyMissing(usize),
    /// Another program has the NFS server of this host.
    NfsTaken(usize),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Action {
    Operation(usize, Operation),
    /// With its duration.
    Fault(Fault, Duration),
}

pub(super) struct History {
    pub modes: Modes,
    /// Each action with the pause before it. None waits for the end of another.
    pub actions: Vec<(Duration, Action)>,
}

pub(super) struct Generator {
    random: ChaCha8Rng,
    claims: Vec<(usize, Class)>,
    /// Those that may be in the trash.
    deleted: Vec<(usize, Class)>,
    claims_made: usize,
}

pub(super) fn generate(seed: u64) -> History {
    let levels = [
        Some(AccessLevel::Closed),
        Some(AccessLevel::Tls),
        Some(AccessLevel::Open),
        None,
    ];
    // The periods have no common factor, so any 60 seeds in a row have all combinations.
    let modes = Modes {
        attach: if seed % 3 == 2 {
            Attach::Attacher
        } else {
            Attach::Direct
        },
        access: levels[(seed % 4) as usize],
        hosts_differ: seed % 5 == 4,
    };
    let mut generator = Generator {
        random: ChaCha8Rng::seed_from_u64(seed),
        claims: Vec::new(),
        deleted: Vec::new(),
        claims_made: 0,
    };
    let mut classes = [generator.class(), generator.class()];
    let scenario = scenarios::choose(seed, &mut generator, &mut classes);
    let mut actions = Vec::new();
    for class in classes {
        let (claim, operations) = generator.add_claim(class, Operation::Create(class));
        actions.extend(
            operations
                .into_iter()
                .map(|operation| (generator.time(&[0, 1]), Action::Operation(claim, operation))),
        );
    }
    let mut settling = 5;
    for (pause, action) in scenario {
        actions.push((
            generator.time(&[pause + std::mem::take(&mut settling)]),
            action,
        ));
    }
    let is_operation = |(_, action): &&(Duration, Action)| matches!(action, Action::Operation(..));
    while actions.iter().filter(is_operation).count() < OPERATIONS {
        let (claim, operations) = generator.operations();
        for operation in operations {
            actions.push((
                generator.time(&[0, 0, 1, 3, 6, 12]),
                Action::Operation(claim, operation),
            ));
        }
    }
    for number in 0..=FAULTS {
        let (fault, lasts, latest) = match number {
            0 => (
                generator.trap(),
                generator.time(&[0, 2, 20]),
                OPERATIONS / 3,
            ),
            FAULTS => (
                generator.condition(),
                generator.time(&[40, 150]),
                OPERATIONS * 2 / 3,
            ),
            _ => (
                generator.fault(),
                generator.time(&[0, 3, 10, 25, 50]),
                OPERATIONS,
            ),
        };
        let at = generator.random.random_range(3..latest);
        actions.insert(at, (generator.time(&[0]), Action::Fault(fault, lasts)));
    }
    History { modes, actions }
}

impl Generator {
    fn below(&mut self, end: usize) -> usize {
        self.random.random_range(0..end)
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn time(&mut self, seconds: &[u64]) -> Duration {
        Duration::from_millis(1000 * self.pick(seconds) + self.random.random_range(1..500))
    }

    fn add_claim(&mut self, class: Class, creation: Operation) -> (usize, Vec<Operation>) {
        let number = self.claims_made;
        self.claims_made += 1;
        self.claims.push((number, class));
        (
            number,
            vec![creation, Operation::RunOn(self.below(NODES.len()))],
        )
    }

    fn class(&mut self) -> Class {
        Class {
            kind: self.pick(&[Kind::Ext4, Kind::Ext4, Kind::Raw, Kind::Nfs]),
            host: self.pick(&[0, 0, 1, 2]),
            has_replica: self.below(3) > 0,
            is_encrypted: self.below(3) == 0,
            is_write_back: self.below(3) == 0,
            is_pooled: self.below(3) > 0,
            is_thick: self.below(6) == 0,
            is_grouped: self.below(4) == 0,
            keeps_deleted: self.below(3) == 0,
        }
    }

    fn operations(&mut self) -> (usize, Vec<Operation>) {
        if self.claims.len() < MOST_CLAIMS
            && self.below(2) == 0
            && let Some((claim, class)) = self.deleted.pop()
        {
            return self.add_claim(class, Operation::FromTrash(claim));
        }
        if self.claims.len() < 2 {
            let class = self.class();
            return self.add_claim(class, Operation::Create(class));
        }
        let at = self.below(self.claims.len());
        let (claim, class) = self.claims[at];
        let has_room = self.claims.len() < MOST_CLAIMS;
        let of_clone = Class {
            has_replica: false,
            ..class
        };
        let operation = match self.below(26) {
            0 if has_room => return self.add_claim(of_clone, Operation::Clone(claim)),
            1 if has_room => return self.add_claim(of_clone, Operation::Restore(claim)),
            2 => {
                self.claims.remove(at);
                self.deleted
                    .extend(class.keeps_deleted.then_some((claim, class)));
                Operation::Delete
            }
            3 => Operation::Expand,
            4 if class.is_encrypted => Operation::RotateKey,
            5 | 6 => Operation::Snapshot,
            7 => Operation::DeleteSnapshot,
            8..=10 => Operation::RunOn(self.below(NODES.len())),
            11 if class.kind == Kind::Nfs => Operation::AddPod(self.below(NODES.len())),
            12 => Operation::StopPods,
            13..=15 => Operation::Fill(self.pick(&[16, 24, 32])),
            16..=18 => Operation::Move(self.pick(&[1, 2])),
            19 => Operation::CancelMove,
            20 | 21 if class.has_replica => Operation::FailOver,
            22 if class.has_replica => Operation::Resync,
            23 if class.has_replica && has_room => {
                return self.add_claim(class, Operation::FromTrash(claim));
            }
            24 => Operation::Drain,
            25 => Operation::RotateLogins,
            _ => return (claim, Vec::new()),
        };
        (claim, vec![operation])
    }

    fn trap(&mut self) -> Fault {
        let step = self.pick(&[MOVE_STEPS, FAILOVER_STEPS].concat());
        self.trap_at(step)
    }

    pub(super) fn trap_at(&mut self, step: &'static str) -> Fault {
        let side = self.pick(&[Side::Before, Side::After]);
        self.pick(&[Fault::KillAt(step, side), Fault::PowerCutAt(step, side)])
    }

    fn fault(&mut self) -> Fault {
        let any = self.pick(&[&HOSTS[..], &NODES, &CONTROLLERS].concat());
        let client = self.pick(&[&HOSTS[..], &CONTROLLERS].concat());
        match self.below(16) {
            0 | 1 => Fault::Kill(any),
            2 => Fault::PowerCut(any, Duration::ZERO),
            3 | 4 => Fault::PowerCut(self.pick(&HOSTS), self.time(&[0, 20, 50, 65, 120])),
            5..=8 => {
                let other = if any == client || self.below(4) == 0 {
                    API
                } else {
                    any
                };
                self.pick(&[Fault::Cut(client, other), Fault::Cut(other, client)])
            }
            9 => Fault::StoreAway,
            10 => Fault::StoreLags(client),
            11 => Fault::StoreLosesAnswers(client),
            12 => Fault::StoreRestored,
            13 => self.trap(),
            _ => {
                let step = self.pick(&[
                    "nvmet.",
                    "nfs.",
                    "zfs.",
                    "key.",
                    "fence.",
                    "volume.",
                    "snapshot.",
                ]);
                self.trap_at(step)
            }
        }
    }

    fn condition(&mut self) -> Fault {
        let host = self.pick(&[0, 1, 1, 2]);
        let tool = Fault::SnapshotTool {
            seconds: self.pick(&[7, 20]),
            is_allowed: self.below(2) == 0,
        };
        let free = self.pick(&[4, 20, 36]);
        self.pick(&[
            Fault::NearlyFull(host, free),
            Fault::Hung(host),
            Fault::ForeignSnapshots(host),
            tool,
            Fault::KeyMissing(host),
        ])
    }
}
