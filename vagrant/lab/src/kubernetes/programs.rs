//! The programs of a cluster, which the lab builds from their modules in Go.

use crate::control_plane::{
    API_SERVER, CONTROLLER_MANAGER, ETCD, KUBE_PROXY, KUBELET, METADATA_DEFINITIONS,
    METADATA_SIDECAR, METADATA_VERIFIER, RUNTIME, SCHEDULER, SNAPSHOT_CONTROLLER,
    SNAPSHOT_MANIFESTS, SUITE,
};
use crate::programs::{Code, Folder, Programs, Release};

/// The program in the container image for pods of Kubernetes' own tests.
pub(crate) const AGNHOST: &str = "agnhost";

const KUBERNETES: Option<Release> = Some(Release {
    variable: "k8s.io/component-base/version.gitVersion",
    module: "k8s.io/kubernetes",
});

pub(crate) const SERVERS: Programs = Programs {
    module: "tests/k8s",
    prefix: "k8s-",
    message: "building etcd and kube-apiserver (once; 5 to 15 minutes)",
    programs: &[
        (ETCD, "go.etcd.io/etcd/server/v3"),
        (API_SERVER, "k8s.io/kubernetes/cmd/kube-apiserver"),
    ],
    release: KUBERNETES,
    ..Programs::NONE
};

pub(crate) const CONTROLLERS: Programs = Programs {
    module: "tests/k8s",
    prefix: "controllers-",
    message: "building kube-controller-manager and kube-scheduler (once; 3 to 10 minutes)",
    programs: &[
        (
            CONTROLLER_MANAGER,
            "k8s.io/kubernetes/cmd/kube-controller-manager",
        ),
        (SCHEDULER, "k8s.io/kubernetes/cmd/kube-scheduler"),
    ],
    release: KUBERNETES,
    ..Programs::NONE
};

pub(crate) const SIDECARS: Programs = Programs {
    module: "tests/k8s/sidecars",
    prefix: "sidecars-",
    message: "building the sidecars (once; 3 to 10 minutes)",
    programs: &[
        (
            "csi-provisioner",
            "github.com/kubernetes-csi/external-provisioner/v6/cmd/csi-provisioner",
        ),
        (
            "csi-attacher",
            "github.com/kubernetes-csi/external-attacher/v4/cmd/csi-attacher",
        ),
        (
            "csi-resizer",
            "github.com/kubernetes-csi/external-resizer/v2/cmd/csi-resizer",
        ),
        (
            "csi-snapshotter",
            "github.com/kubernetes-csi/external-snapshotter/v8/cmd/csi-snapshotter",
        ),
        (
            SNAPSHOT_CONTROLLER,
            "github.com/kubernetes-csi/external-snapshotter/v8/cmd/snapshot-controller",
        ),
    ],
    ..Programs::NONE
};

/// What only the tests of changed blocks need.
pub(crate) const METADATA: Programs = Programs {
    module: "tests/k8s/snapshot-metadata",
    prefix: "snapshot-metadata-",
    message: "building the sidecar for changed blocks (once; 1 to 10 minutes)",
    programs: &[
        (
            METADATA_SIDECAR,
            "github.com/kubernetes-csi/external-snapshot-metadata/cmd/csi-snapshot-metadata",
        ),
        (METADATA_VERIFIER, "./verifier"),
    ],
    folders: &[Folder {
        name: METADATA_DEFINITIONS,
        module: "github.com/kubernetes-csi/external-snapshot-metadata/client",
        path: "config/crd",
    }],
    code: Code::Own,
    ..Programs::NONE
};

/// No program, but the manifests by which users install the snapshot controller.
pub(crate) const MANIFESTS: Programs = Programs {
    module: "tests/k8s/sidecars",
    prefix: "snapshot-manifests-",
    message: "fetching the manifests of the snapshot controller (once)",
    folders: &[Folder {
        name: SNAPSHOT_MANIFESTS,
        module: "github.com/kubernetes-csi/external-snapshotter/v8",
        path: "deploy/kubernetes/snapshot-controller",
    }],
    ..Programs::NONE
};

pub(crate) const KUBELETS: Programs = Programs {
    module: "tests/k8s",
    prefix: "kubelet-",
    message: "building kubelet (once; 2 to 10 minutes)",
    programs: &[(KUBELET, "k8s.io/kubernetes/cmd/kubelet")],
    release: KUBERNETES,
    ..Programs::NONE
};

pub(crate) const PROXIES: Programs = Programs {
    module: "tests/k8s",
    prefix: "kube-proxy-",
    message: "building kube-proxy (once; 1 to 5 minutes)",
    programs: &[(KUBE_PROXY, "k8s.io/kubernetes/cmd/kube-proxy")],
    release: KUBERNETES,
    ..Programs::NONE
};

pub(crate) const NETWORK: Programs = Programs {
    module: "tests/k8s/network",
    prefix: "network-",
    message: "building the CNI plugins and CoreDNS (once; 2 to 5 minutes)",
    programs: &[
        (
            "bridge",
            "github.com/containernetworking/plugins/plugins/main/bridge",
        ),
        (
            "host-local",
            "github.com/containernetworking/plugins/plugins/ipam/host-local",
        ),
        ("coredns", "./coredns"),
    ],
    ..Programs::NONE
};

/// What an administrator uses.
pub(crate) const ADMINISTRATION: Programs = Programs {
    module: "tests/k8s",
    prefix: "administration-",
    message: "building kubectl (once; 1 to 5 minutes)",
    programs: &[("kubectl", "k8s.io/kubernetes/cmd/kubectl")],
    release: KUBERNETES,
    ..Programs::NONE
};

pub(crate) const RUNTIMES: Programs = Programs {
    module: "tests/k8s/runtime",
    prefix: "runtime-",
    message: "building containerd (once; 2 to 10 minutes)",
    programs: &[
        (
            RUNTIME[0],
            "github.com/containerd/containerd/v2/cmd/containerd",
        ),
        (
            RUNTIME[1],
            "github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2",
        ),
        (RUNTIME[2], "github.com/containerd/containerd/v2/cmd/ctr"),
    ],
    ..Programs::NONE
};

pub(crate) const SUITES: Programs = Programs {
    module: "tests/k8s/suite",
    prefix: "suite-",
    message: "building Kubernetes' tests of storage drivers (once; 2 to 10 minutes)",
    programs: &[(SUITE, "."), (AGNHOST, "./agnhost")],
    code: Code::Own,
    ..Programs::NONE
};
