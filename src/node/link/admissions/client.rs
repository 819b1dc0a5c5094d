//! A node's connection to the controller. It receives notices, sends releases, and reconnects whenever the connection ends.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context, Result, anyhow, ensure};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use zvolt_proto::channel::Released;
use zvolt_proto::channel::admissions_client::AdmissionsClient;

use super::{Admissions, Link, mounts, release};
use crate::channel::ADDRESSES_KEY;
use crate::channel::notice::{MOUNT_REPORTS_KEY, Notice};
use crate::model::io_limits::IoLimits;
use crate::model::names::is_handle;
use crate::model::trim::TrimInterval;
use crate::model::volume::DirectAdmission;
use crate::node::io::{Instruction, Sender};
use crate::node::link::LinkedNode;
use crate::node::link::to_controller::{self, Attempts, WELCOME_TIMEOUT};
use crate::ops::{Running, clock};

/// The maximum size of a message from the controller, in bytes.
const MESSAGE_MAX: usize = 64 << 10;

/// Keeps `admissions` up to date. Returns when `stop` has become true and the last releases are done. `folder` contains the files
/// `address`, `key` and `token`.
pub async fn follow(
    admissions: Arc<Admissions>,
    (node, node_id): (Arc<dyn LinkedNode>, String),
    folder: PathBuf,
    (mut stop, _running): (watch::Receiver<bool>, Running),
) {
    let following = async {
        let mut attempts = Attempts::default();
        loop {
            let began = clock::now();
            let why = match follow_once(&admissions, (&node, &node_id), &folder).await {
                Ok(()) => "the controller has ended the connection".to_owned(),
                Err(error) => format!("{error:#}"),
            };
            admissions.disconnected(why);
            node.withdraw_all(&Sender::Controller);
            attempts.pause_after(began.into()).await;
        }
    };
    let stopped = async {
        let _ = stop.wait_for(|stop| *stop).await;
        admissions.stop().await;
    };
    tokio::select! {
        () = following => {}
        () = stopped => {}
    }
    admissions.link.send_replace(Link::Closed);
}

impl Admissions {
    pub(super) fn disconnected(&self, why: String) {
        self.link.send_if_modified(|link| {
            let since = match link {
                Link::Down(_, known) if *known == why => return false,
                Link::Down(since, _) => *since,
                _ => clock::now(),
            };
            tracing::warn!(why, "no connection to the controller: pods with volumes cannot start here until there is one");
            *link = Link::Down(since, why);
            true
        });
    }
}

/// This machine's IP addresses, separated by commas. Errors are ignored, because only failover needs the addresses.
async fn own_addresses(node: Arc<dyn LinkedNode>) -> String {
    let found = tokio::task::spawn_blocking(move || node.own_addresses()).await;
    let found = found.into_iter().flatten().flatten();
    let each = found
        .take(DirectAdmission::MOST_ADDRESSES)
        .map(|a| a.to_string());
    each.collect::<Vec<_>>().join(",")
}

async fn follow_once(
    admissions: &Arc<Admissions>,
    (node, node_id): (&Arc<dyn LinkedNode>, &str),
    folder: &Path,
) -> Result<()> {
    let (answers, outgoing) = mpsc::unbounded_channel();
    let (address, connection, mut request) =
        to_controller::connect(folder, node_id, UnboundedReceiverStream::new(outgoing)).await?;
    let mut client = AdmissionsClient::new(connection).max_decoding_message_size(MESSAGE_MAX);
    request
        .metadata_mut()
        .insert(ADDRESSES_KEY, own_addresses(node.clone()).await.try_into()?);
    let failed = |status: Status| anyhow!("{address}: {}", status.message());
    let welcome = timeout(WELCOME_TIMEOUT, client.follow(request)).await;
    let welcome = welcome.with_context(|| format!("{address} does not answer"))?;
    let (metadata, mut notices, _) = welcome.map_err(failed)?.into_parts();
    tracing::info!(%address, "connected to the controller");
    admissions.progress.clear();
    admissions.looks.clear();
    admissions.link.send_replace(Link::Up(HashMap::new()));
    let mut reporter = JoinSet::new();
    if metadata.contains_key(MOUNT_REPORTS_KEY) {
        reporter.spawn(mounts::report(
            admissions.clone(),
            node.clone(),
            answers.clone(),
        ));
    }

    // Dropping this set aborts the releases when the connection ends. After a reconnect, the controller resends the ending admissions.
    let mut releases = JoinSet::new();
    while let Some(mut message) = notices.message().await.map_err(failed)? {
        if message.question != 0 {
            admissions.looks.ask(&message.volume, message.question);
            continue;
        }
        admissions
            .is_node_not_ready
            .store(message.is_node_not_ready, Ordering::Relaxed);
        let waits = message.waits.take().unwrap_or_default();
        let (volume, notice) = Notice::decode(message);
        ensure!(
            is_handle(&volume),
            "{address} has sent a notice about no volume"
        );
        admissions
            .progress
            .take_note(&volume, notice.as_ref(), waits);
        let instruction = match &notice {
            Some(Notice::Admitted { context, .. }) => Some(Instruction {
                limits: IoLimits::in_context(context),
                trim_interval: TrimInterval::in_context(context),
                ..Instruction::default()
            }),
            _ => None,
        };
        node.instruct(&Sender::Controller, &volume, instruction);
        admissions.update(&volume, notice.clone());
        while releases.try_join_next().is_some() {}
        if let Some(Notice::Ending(id)) = notice {
            releases.spawn(answer_ending(
                admissions.clone(),
                node.clone(),
                volume,
                id,
                answers.clone(),
            ));
        }
    }
    Ok(())
}

/// Releases a volume, and tells the controller when that is done, or why it is not.
async fn answer_ending(
    admissions: Arc<Admissions>,
    node: Arc<dyn LinkedNode>,
    volume: String,
    id: String,
    answers: mpsc::UnboundedSender<Released>,
) {
    let try_release = {
        let node = node.clone();
        let volume = volume.clone();
        move |staging, deadline| node.release(&volume, staging, deadline)
    };
    let report = |why| {
        let node = node.clone();
        let volume = volume.clone();
        let answers = answers.clone();
        tokio::task::spawn_blocking(move || {
            drop(answers.send(release::still_held(&*node, volume, why)))
        });
    };
    if let Some(released) = release::run(&admissions, volume.clone(), id, try_release, report).await
    {
        let _ = answers.send(released);
    }
}
