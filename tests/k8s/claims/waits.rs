//! What `zvolt trace`, `zvolt explain` and `zvolt doctor` say on a node about the waits of its pods.

use std::thread;

use serde_json::{Value, json};
use zvolt_lab::wait::{Wait, accept};

use super::fixture::Cluster;
use super::kubelet::Pod;
use crate::fixture::kubernetes::Attach;
use crate::fixture::objects::Bound;
use crate::print_uncaptured;

fn new_claim(cluster: &Cluster) -> Bound {
    let size = json!({"resources": {"requests": {"storage": "64Mi"}}});
    cluster.objects.claim("data", "zvolt-immediate", size);
    cluster.objects.bound("data")
}

/// Runs a command of zvolt on the pod's node until its output has this text, and returns that.
fn wait_for_answer(pod: &Pod, command: &str, text: &str) -> String {
    let output = Wait::seconds(90).every_ms(500).until(text, || {
        let output = pod.vm().run(&format!("zvolt {command}")).unwrap();
        let words = Vec::from_iter(output.stdout.split_whitespace()).join(" ");
        accept(output, |_| words.contains(text))
    });
    print_uncaptured(&format!("# zvolt {command}\n{}", output.stdout));
    output.stdout
}

fn explain(pod: &Pod, text: &str) -> String {
    wait_for_answer(pod, &format!("explain {}", pod.volume.handle), text)
}

/// Where the recorded wait of a pod begins, and the names of its steps.
fn wait_of(pod: &Pod) -> (String, Vec<String>) {
    let (handle, name) = (&pod.volume.handle, format!("default/{}", pod.name));
    wait_for_answer(
        pod,
        &format!("trace {handle} --limit 1"),
        &format!("{name} waited"),
    );
    let explained = pod.vm().ok(&format!("zvolt explain {handle} -o json"));
    let explained: Value = serde_json::from_str(&explained.unwrap()).unwrap();
    let waits = explained[0]["waits"].as_array().unwrap();
    let wait = waits.iter().find(|wait| wait["pod"] == name).unwrap();
    let steps = wait["steps"].as_array().unwrap();
    let durations = steps.iter().map(|step| step["duration"].as_u64().unwrap());
    assert_eq!(wait["total"], durations.sum::<u64>());
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let names = steps.iter().map(|step| text(&step["name"]));
    (text(&wait["since"]), names.collect())
}

#[test]
fn a_node_says_what_a_pod_waits_for_and_afterwards_whose_each_part_was() {
    let cluster = Cluster::fresh_in(Attach::Direct, 1);
    let volume = new_claim(&cluster);
    let handle = &volume.handle;
    let first = Pod::run(&cluster, "data", "node0");
    let (since, steps) = wait_of(&first);
    assert_eq!((&*since, &*steps[0]), ("binding", "kubelet.arrival"));
    assert!(!steps.contains(&"holder.release".into()), "{steps:?}");
    explain(&first, "this node is admitted");
    let planned = format!("explain {handle} --as stage");
    wait_for_answer(&first, &planned, "NodeStageVolume of");

    let beside = Pod::create(&cluster, "beside", "data", "node0");
    let directory = format!("explain /var/lib/kubelet/pods/{}", beside.uid);
    wait_for_answer(&beside, &directory, "this node is admitted");
    beside.mount();
    assert_eq!(wait_of(&beside).0, "binding");
    beside.unpublish().unwrap();
    beside.remove_object();

    let next = Pod::create(&cluster, "next", "data", "node1");
    thread::scope(|scope| {
        let stage = scope.spawn(|| next.stage());
        let held = explain(&next, "HeldByAnotherNode");
        assert!(held.contains("node0"), "{held}");
        assert!(!held.contains("ControllerPublishVolume"), "{held}");
        first.remove_object();
        let ending = explain(&first, "NotReleased");
        assert!(ending.contains(&first.target()), "{ending}");
        first.unmount();
        stage.join().unwrap().unwrap();
    });
    next.publish().unwrap();
    let (since, steps) = wait_of(&next);
    let expected = [
        "kubelet.arrival",
        "kubelet.first-call",
        "holder.release",
        "controller.admit",
        "node.stage",
        "kubelet.next-call",
        "node.publish",
    ];
    assert_eq!(since, "binding");
    assert_eq!(steps, expected);

    let findings = || next.vm().run("zvolt doctor").unwrap().stdout;
    assert!(!findings().contains("channel.down"));
    cluster.channel.cut("node1");
    wait_for_answer(&next, "doctor", "channel.down");
    explain(&next, "What is mounted goes on");
    cluster.channel.restore("node1");
    next.stop();
    cluster.objects.delete_claim(&volume);
    cluster.assert_clean();
}

#[test]
fn with_the_attach_step_a_wait_begins_at_the_pods_directory() {
    let cluster = Cluster::fresh_in(Attach::Attacher, 1);
    let volume = new_claim(&cluster);
    let pod = Pod::run(&cluster, "data", "node0");
    let (since, steps) = wait_of(&pod);
    let expected = [
        "kubernetes.attach",
        "node.stage",
        "kubelet.next-call",
        "node.publish",
    ];
    assert_eq!(since, "directory");
    assert_eq!(steps, expected);

    // kubelet repeats its calls when it starts.
    pod.mount();
    let explained = explain(&pod, "from its arrival at kubelet");
    assert_eq!(explained.matches("waited").count(), 1);
    assert!(!explained.contains("channel"), "{explained}");
    pod.stop();
    cluster.objects.delete_claim(&volume);
    cluster.assert_clean();
}
