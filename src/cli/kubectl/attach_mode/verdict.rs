//! Reads what the chart says to a change of the mode. The chart has all checks, because they must also stop those who run Helm by hand.

/// The next step towards a mode.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli::kubectl) enum Verdict {
    /// Helm can set it.
    Ready,
    /// The mode `switching` comes first.
    Switch,
    /// Only the CSIDriver is in the way.
    DeleteDriver,
    /// Kubelets do not report their volumes, as this message says.
    RestartKubelets(String),
    /// The cluster is not ready, as this message says.
    Wait(String),
}

impl Verdict {
    /// `None` if Helm has failed for another reason, or one that does not end by itself.
    pub(in crate::cli::kubectl) fn of_refusal(error: &str) -> Option<Self> {
        let (_, refusal) = error.split_once("attach.mode cannot change from ")?;
        let (_, problem) = refusal.split_once(" yet. ")?;
        let (problem, _) = problem.split_once(" See docs/")?;
        match problem {
            _ if problem.ends_with("attach.mode=switching first.") => Some(Self::Switch),
            _ if problem.starts_with("All else is ready") => Some(Self::DeleteDriver),
            _ if problem.starts_with("These agents are of an older release") => None,
            _ => Some(match problem.split_once(" Restart kubelet") {
                Some((nodes, _)) => Self::RestartKubelets(nodes.to_owned()),
                None => Self::Wait(problem.to_owned()),
            }),
        }
    }
}
