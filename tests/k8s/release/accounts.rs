//! The rights of each service account of an installed chart, by SubjectAccessReview.

use serde_json::json;
use zvolt::model::DRIVER_NAME;
use zvolt::model::workload::{Deletion, PodRef};
use zvolt::store::kube::KubeStore;

use super::fixture::{PROPAGATION, Release, chart_folder, kubeconfig_of};
use crate::plane::Api;

/// The values with the fewest rights. `access.rs` tests what the access modes add.
const NO_CHANNEL: &str =
    "--set=dataPolicy.enabled=false,attach.mode=attacher,access.mode=none,snapshots.enabled=true";

fn pairs<'a>(verbs: &'a str, resources: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let verbs = verbs.split(' ');
    verbs.flat_map(|verb| resources.split(' ').map(move |resource| (verb, resource)))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_account_may_do_its_work_and_nothing_else() {
    let release = Release::install_with("rights", &[NO_CHANNEL]).await;
    let here = release.namespace;
    let ours = |resource: &str| format!("{DRIVER_NAME}:{resource}");
    // A resource is written `group:resource`, and `zfs` stands for the driver's group.
    let allowed: [(&str, &str, &str, &str); 34] = [
        (
            "controller",
            "create watch patch delete",
            "zfs:volumes",
            here,
        ),
        (
            "controller",
            "create watch patch delete",
            "zfs:snapshots",
            here,
        ),
        ("controller", "patch", "zfs:volumes/status", here),
        (
            "controller",
            "get list watch patch",
            "zfs:storagenodes",
            here,
        ),
        ("controller", "create get patch", "zfs:pools", here),
        ("controller", "update", "zfs:pools/status", here),
        (
            "controller",
            "create update list",
            "coordination.k8s.io:leases",
            here,
        ),
        ("controller", "create delete patch", "persistentvolumes", ""),
        ("controller", "watch update", "persistentvolumeclaims", ""),
        ("controller", "patch", "persistentvolumeclaims/status", ""),
        ("controller", "create patch", "events", ""),
        (
            "controller",
            "watch patch",
            "storage.k8s.io:volumeattachments",
            "",
        ),
        (
            "controller",
            "patch",
            "storage.k8s.io:volumeattachments/status",
            "",
        ),
        ("controller", "watch", "storage.k8s.io:storageclasses", ""),
        (
            "controller",
            "watch",
            "storage.k8s.io:volumeattributesclasses",
            "",
        ),
        ("controller", "watch", "storage.k8s.io:csinodes", ""),
        (
            "controller",
            "watch update",
            "snapshot.storage.k8s.io:volumesnapshots",
            "",
        ),
        (
            "controller",
            "watch update patch",
            "snapshot.storage.k8s.io:volumesnapshotcontents",
            "",
        ),
        (
            "controller",
            "update patch",
            "snapshot.storage.k8s.io:volumesnapshotcontents/status",
            "",
        ),
        (
            "controller",
            "watch",
            "snapshot.storage.k8s.io:volumesnapshotclasses",
            "",
        ),
        (
            "controller",
            "watch patch",
            "groupsnapshot.storage.k8s.io:volumegroupsnapshotcontents",
            "",
        ),
        (
            "controller",
            "update",
            "groupsnapshot.storage.k8s.io:volumegroupsnapshotcontents/status",
            "",
        ),
        (
            "controller",
            "watch",
            "groupsnapshot.storage.k8s.io:volumegroupsnapshotclasses",
            "",
        ),
        ("agent", "get list watch patch", "zfs:volumes", here),
        ("agent", "get list watch patch", "zfs:snapshots", here),
        ("agent", "update", "zfs:volumes/status", here),
        ("agent", "create get list watch", "zfs:storagenodes", here),
        ("agent", "list watch", "zfs:pools", here),
        ("agent", "patch", "zfs:pools/status", here),
        ("agent", "create patch", "coordination.k8s.io:leases", here),
        ("agent", "update", "zfs:volumeimports/status", here),
        ("agent", "update", "zfs:storagenodes/status", here),
        ("controller", "create patch", "events.k8s.io:events", here),
        ("agent", "create patch", "events.k8s.io:events", ""),
    ];
    for (account, verbs, resource, namespace) in allowed {
        let resource = resource.replace("zfs:", &format!("{DRIVER_NAME}:"));
        for verb in verbs.split(' ') {
            assert!(
                release.may(account, verb, &resource, namespace).await,
                "{account} {verb} {resource}"
            );
        }
    }
    for account in ["controller", "agent", "node"] {
        for namespace in ["", here, "kube-system"] {
            for verb in ["get", "list", "watch", "create", "update"] {
                for resource in ["secrets", "configmaps", "serviceaccounts/token"] {
                    assert!(
                        !release.may(account, verb, resource, namespace).await,
                        "{account} {verb} {resource}"
                    );
                }
            }
        }
        for (verb, resource) in [
            ("create", "pods"),
            ("create", "pods/exec"),
            ("patch", "nodes"),
            ("delete", "nodes"),
            ("update", "rbac.authorization.k8s.io:clusterroles"),
            ("create", "apps:daemonsets"),
            ("create", "storage.k8s.io:storageclasses"),
            ("impersonate", "users"),
            ("get", "nodes/proxy"),
        ] {
            assert!(
                !release.may(account, verb, resource, here).await,
                "{account} {verb} {resource}"
            );
            assert!(
                !release.may(account, verb, resource, "").await,
                "{account} {verb} {resource}"
            );
        }
        for namespace in ["", "kube-system"] {
            assert!(
                !release
                    .may(account, "list", &ours("volumes"), namespace)
                    .await,
                "{account} {namespace}"
            );
        }
    }
    for (account, verbs, resources) in [
        ("controller", "update deletecollection", "volumes"),
        ("controller", "update", "volumes/status"),
        ("controller", "update deletecollection", "snapshots"),
        ("controller", "update patch", "snapshots/status"),
        (
            "controller",
            "create update delete deletecollection",
            "storagenodes",
        ),
        ("controller", "update patch", "storagenodes/status"),
        (
            "agent",
            "update delete deletecollection",
            "volumes snapshots",
        ),
        ("agent", "create", "snapshots"),
        ("agent", "create update patch delete", "pools volumeimports"),
        (
            "agent",
            "update patch delete deletecollection",
            "storagenodes",
        ),
        (
            "agent",
            "patch",
            "volumes/status snapshots/status storagenodes/status",
        ),
        (
            "node",
            "get list watch create update patch delete deletecollection",
            "volumes snapshots storagenodes",
        ),
        (
            "node",
            "get update patch",
            "volumes/status snapshots/status storagenodes/status",
        ),
    ] {
        for (verb, resource) in pairs(verbs, resources) {
            assert!(
                !release.may(account, verb, &ours(resource), here).await,
                "{account} {verb} {resource}"
            );
        }
    }
    // The controller may read some of these, because its sidecars need them. The others may read none.
    for account in ["agent", "node"] {
        for (verb, resource) in pairs("get list watch", "pods nodes persistentvolumes events") {
            for namespace in ["", here] {
                assert!(
                    !release.may(account, verb, resource, namespace).await,
                    "{account} {verb} {resource}"
                );
            }
        }
    }
    // The agent may create Events everywhere, the controller only in its own namespace, and nobody may read them.
    for (account, verbs, namespace) in [
        ("agent", "get list watch update delete", here),
        ("controller", "get list watch update delete", here),
        ("controller", "create patch", ""),
        ("node", "create patch", here),
    ] {
        for verb in verbs.split(' ') {
            let is_allowed = release.may(account, verb, "events.k8s.io:events", namespace);
            assert!(!is_allowed.await, "{account} {verb} {namespace}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_controller_gains_rights_by_direct_attach_and_by_failover() {
    let release = Release::install_with("more-rights", &[NO_CHANNEL]).await;
    let here = release.namespace;
    let channel = "secrets=zvolt-channel configmaps=zvolt-channel";
    // The first of the steps below that grants the right.
    let never = usize::MAX;
    let rights = [
        (1, "get patch", channel, here),
        (1, "get", "services=zvolt-channel", here),
        (1, "get list watch", "pods", ""),
        (1, "create", "authentication.k8s.io:tokenreviews", ""),
        (2, "delete", "pods", ""),
        (2, "patch", "pods/status", ""),
        (never, "get patch", channel, "kube-system"),
        (never, "list watch create update delete", channel, here),
        (never, "get list patch", "secrets secrets=other", here),
        (never, "patch", "services=zvolt-channel", here),
        (never, "create patch update", "pods nodes", ""),
        (never, "create update", "pods/status", ""),
    ];
    let steps = [
        "attach.mode=attacher",
        "attach.mode=switching",
        "attach.failoverAfterSeconds=60",
    ];
    for (step, values) in steps.into_iter().enumerate() {
        release.helm(
            "upgrade",
            &[&chart_folder(), "--reuse-values", "--set", values],
        );
        for (first, verbs, resources, namespace) in rights {
            for (verb, resource) in pairs(verbs, resources) {
                let may = |account| release.may(account, verb, resource, namespace);
                let right = format!("{values}: {verb} {resource} in {namespace:?}");
                if step >= first {
                    PROPAGATION.until_async(&right, || may("controller")).await;
                } else {
                    assert!(!may("controller").await, "{right}");
                }
                assert!(!may("agent").await && !may("node").await, "{right}");
            }
        }
        let may_report = release.may("controller", "create", "events.k8s.io:events", "");
        assert_eq!(may_report.await, step >= 1, "{values}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn of_the_status_of_pods_the_controller_may_write_only_the_failure_of_a_job() {
    let release = Release::install("pod-status").await;
    let controller = Api::with_token(&release.token("controller").await).await;
    for (kind, phase, is_allowed) in [
        ("ReplicaSet", "Failed", false),
        ("Job", "Running", false),
        ("Job", "Failed", true),
    ] {
        let name = kind.to_lowercase();
        let owner = json!({"apiVersion": "batch/v1", "kind": kind, "name": "any", "uid": "1"});
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": release.namespace, "ownerReferences": [owner]},
            "spec": {"serviceAccountName": "zvolt-node", "containers": [{"name": "any", "image": "none"}]},
        });
        Api::new().await.apply(&pod, "").await.unwrap();
        let target = format!(
            "/api/v1/namespaces/{}/pods/{name}/status?dryRun=All",
            release.namespace
        );
        let change = json!({"status": {"phase": phase}});
        let is_as_expected = || async {
            match controller.try_send("PATCH", &target, Some(&change)).await {
                Ok(_) => is_allowed,
                Err(error) => !is_allowed && format!("{error:?}").contains("zvolt-failover"),
            }
        };
        PROPAGATION
            .until_async(&format!("{kind} {phase}"), is_as_expected)
            .await;
    }
}

/// `zvolt volume failover` does this with its caller's rights.
#[tokio::test(flavor = "multi_thread")]
async fn a_forced_deletion_needs_only_the_right_to_delete_pods() {
    let release = Release::install("only-delete").await;
    let api = &release.api;
    let here = release.namespace;
    let rights = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{here}");
    let role = json!({"metadata": {"name": "delete"}, "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["delete"]}]});
    api.send("POST", &format!("{rights}/roles"), &role).await;
    let binding = json!({
        "metadata": {"name": "delete"},
        "roleRef": {"kind": "Role", "name": "delete"},
        "subjects": [{"kind": "User", "name": release.account("node")}],
    });
    api.send("POST", &format!("{rights}/rolebindings"), &binding)
        .await;
    PROPAGATION
        .until_async("the role applies", || {
            release.may("node", "delete", "pods", here)
        })
        .await;
    let pod = json!({
        "metadata": {"name": "stuck"},
        "spec": {"serviceAccountName": "zvolt-node", "nodeName": "off", "containers": [{"name": "a", "image": "a"}]},
    });
    let mut created = api.send("POST", &release.core("pods"), &pod).await;
    let id: PodRef = serde_json::from_value(created["metadata"].take()).unwrap();

    let kubeconfig = kubeconfig_of(&release.token("node").await);
    let store = KubeStore::open(here, Some(&kubeconfig)).await.unwrap();
    assert!(store.delete_pod(&id, Deletion::Forced).await.unwrap());
    assert_eq!(api.get(&release.core("pods")).await["items"], json!([]));
}
