//! Checks a node's channel to the controller, which direct attach needs. Only the running driver knows about it.

use zvolt_kernel::preflight::Finding;
use zvolt_proto::trace::Channel;

use crate::cli::driver::seconds;

pub(super) fn finding(channel: &Channel) -> Option<Finding> {
    (!channel.is_connected).then(|| {
        Finding::fault(
            "channel.down",
            format!(
                "the driver has had no connection to the controller for {}: {}",
                seconds(channel.down_nanos),
                channel.why_down
            ),
            "no pod gets a volume on this node, and the volumes of pods that end here cannot move to other nodes",
            "kubectl get pods -n zvolt-system -o wide  # does a controller run?\n\
             kubectl get -n zvolt-system service,configmap,networkpolicy",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_that_is_down_is_reported_with_the_drivers_reason() {
        let mut channel = Channel {
            why_down: "connection refused".into(),
            down_nanos: 7_500_000_000,
            ..Channel::default()
        };
        let problem = finding(&channel).unwrap().problem;
        assert!(
            problem.ends_with("for 7 s: connection refused"),
            "{problem}"
        );
        channel.is_connected = true;
        assert_eq!(finding(&channel), None);
    }
}
