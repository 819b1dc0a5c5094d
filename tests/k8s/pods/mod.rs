//! Pods as users make them, on real kubelets. Every machine of the lab is a node with containerd and kubelet, on which the
//! DaemonSets of the chart run from the images that `cargo lab image` makes. Only the containers of the controller's pod run
//! as processes of this machine, because the images of its sidecars are in a registry.

mod admissions;
mod authentication;
mod backups;
mod bench;
mod chaos;
mod closed;
mod density;
mod direct;
mod domains;
mod fixture;
mod heal;
mod heartbeat;
mod kubectl;
mod life;
mod limits;
mod machine;
mod neighbours;
mod numbers;
mod outages;
mod pod;
mod proxy;
mod replicas;
mod second_host;
mod servers;
mod shared;
mod shutdown;
mod suite;
mod switch;
mod writer;
