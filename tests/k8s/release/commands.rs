//! `kubectl zvolt attach-mode` and `wait`, with the real kubectl and Helm. The tests play the controllers and kubelet.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::json;
use zvolt::model::DRIVER_NAME;
use zvolt_lab::chart::Helm;
use zvolt_lab::control_plane::KUBECTL_IN;

use super::fixture::{Release, chart_folder};
use super::modes::{ATTACHMENTS, Admission, NODE, VOLUME, driver};
use crate::fixture::processes::path_from_env;
use crate::plane::plane;

const RESTART: &str = "--restart-kubelet=echo restarted $NODE >&2";

impl Release {
    /// Runs a command that gives up at its first wait. It has to end with this status, and to say this. Returns all that it said.
    #[track_caller]
    fn plugin(&self, arguments: &[&str], status: i32, expected: &str) -> String {
        let home = tempfile::tempdir().unwrap();
        let helm = Helm::from_env().unwrap().program();
        let folders = [
            path_from_env(KUBECTL_IN),
            helm.parent().unwrap().into(),
            "/bin".into(),
        ];
        let mut command = Command::new(env!("CARGO_BIN_EXE_zvolt"));
        command.arg0("kubectl-zvolt").args(arguments).args([
            "--timeout=1ms",
            "--driver-namespace",
            self.namespace,
        ]);
        command.arg("--kubeconfig").arg(plane().kubeconfig("tests"));
        let output = command
            .env("PATH", env::join_paths(folders).unwrap())
            .env("HOME", home.path())
            .output()
            .unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.code() == Some(status) && said.contains(expected),
            "{}: {said}",
            output.status
        );
        said
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_04_the_command_deletes_no_attachment_before_its_admission_is_adopted() {
    let release = Release::in_mode("command-to-direct", "attacher").await;
    release.volume(VOLUME, "storage0").await;
    release.admit(Admission::ByAttacher).await;
    release.attach(json!({"attached": true})).await;
    let attachments = async || {
        release.api.get(ATTACHMENTS).await["items"]
            .as_array()
            .unwrap()
            .len()
    };
    release.plugin(&["attach-mode", "direct", "--chart=./none"], 1, "not found");
    assert_eq!(release.mode().await, "attacher");

    let command = ["attach-mode", "direct", "--chart", &chart_folder()];
    release.plugin(&command, 1, "not adopted: data on worker");
    assert_eq!(release.mode().await, "switching");
    assert_eq!(attachments().await, 1);

    release.admit(Admission::Direct).await;
    release.plugin(&command, 0, "Replacing the CSIDriver");
    assert_eq!(release.mode().await, "direct");
    assert_eq!(attachments().await, 0);

    // A rollback fails at the CSIDriver, but replaces the controller.
    release.attach(json!({"attached": true})).await;
    release.try_helm("rollback", &["1"]).unwrap_err();
    release.run_pod("deployments", "zvolt-controller").await;
    release.plugin(&command, 1, "still runs without direct attach");
    assert_eq!(attachments().await, 1);
    release.delete(&release.core("pods/zvolt-controller")).await;

    // As after an interruption.
    release.delete(&driver()).await;
    release.plugin(&command, 0, "Done");
    assert_eq!(release.mode().await, "direct");
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_04_the_command_restarts_kubelets_after_the_attach_even_if_they_report_their_volumes()
{
    let values = "--set=dataPolicy.enabled=false,unattended=true,attach.failoverAfterSeconds=60";
    let release = Release::install_with("command-to-attacher", &[values]).await;
    release.volume(VOLUME, "storage0").await;
    release.admit(Admission::Direct).await;
    release
        .api
        .send(
            "POST",
            "/api/v1/nodes",
            &json!({"metadata": {"name": NODE}}),
        )
        .await;
    let node = format!("/api/v1/nodes/{NODE}");
    let command = ["attach-mode", "attacher", "--chart", &chart_folder()];
    let with = |option| [&command[..], &[option]].concat();
    release.plugin(&command, 1, "--restart-kubelet");
    assert_eq!(release.mode().await, "direct");

    let said = release.plugin(&with(RESTART), 1, "has not attached");
    assert!(!said.contains("restarted"), "{said}");
    release.attach(json!({"attached": true})).await;
    let name = format!("kubernetes.io/csi/{DRIVER_NAME}^{VOLUME}");
    release
        .set_status(
            &node,
            json!({"volumesAttached": [{"name": name, "devicePath": ""}]}),
        )
        .await;
    release.plugin(&with("--restart-kubelet=false"), 1, "has failed for worker");
    assert_eq!(release.mode().await, "switching");

    release
        .set_status(&node, json!({"volumesInUse": [name]}))
        .await;
    release.plugin(&with(RESTART), 0, "restarted worker");
    assert_eq!(release.mode().await, "attacher");
    release.plugin(&command, 0, "Done");
    release.detach().await;
    release.delete(&node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wait_for_a_node_ends_with_its_last_admission() {
    let release = Release::in_mode("wait", "direct").await;
    release
        .api
        .send(
            "POST",
            "/api/v1/nodes",
            &json!({"metadata": {"name": NODE}}),
        )
        .await;
    release.volume(VOLUME, "storage0").await;
    release.admit(Admission::Ending).await;
    release.plugin(&["wait", "wroker"], 4, "no node wroker");
    release.plugin(&["wait", NODE], 1, "still has data");
    release
        .set_status(
            &release.target("volumes/data"),
            json!({"mappedInitiators": []}),
        )
        .await;
    release.plugin(&["wait", "node/worker"], 0, "has released all");
    release.delete(&format!("/api/v1/nodes/{NODE}")).await;
}
