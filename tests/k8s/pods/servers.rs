//! Real servers on volumes, started as their official images start them: PostgreSQL, MariaDB, nginx with a `subPath`, and SQLite.

use std::thread;

use serde_json::{Value, json};
use zvolt_lab::container::{servers_image, write_servers_image};

use super::fixture::{Cluster, Mode};
use super::machine::{CTR, on_all, send_from_workers};
use super::pod::{DATA, Pod};
use crate::fixture::kubernetes::DRIVER;
use crate::fixture::machines::CONSUMERS;
use crate::fixture::objects::{Objects, USERS};

const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const FS_GROUP: u32 = 1000;
/// The claim that all pods use at once. Its class has only the defaults.
const SHARED: &str = "sqlite";
/// How often each pod increments the counter in the shared database.
const INCREMENTS: usize = 40;
const PSQL: &str = "/usr/lib/postgresql/17/bin/psql -h /tmp -U postgres -qAtc";
const MARIADB: &str = "mariadb --socket=/tmp/mariadb.sock -u root -Ne";

/// A pod with a container for each server, each with a claim of its own.
struct Site {
    name: &'static str,
    /// The class of the two databases.
    databases: &'static str,
    /// The class of the pages that nginx serves.
    pages: &'static str,
    port: u16,
}

const SITES: [Site; 3] = [
    Site {
        name: "unsquashed",
        databases: "root",
        pages: "root",
        port: 8081,
    },
    Site {
        name: "squashed",
        databases: "owner",
        pages: "group",
        port: 8082,
    },
    Site {
        name: "ext4",
        databases: "zvolt-ext4",
        pages: "zvolt-ext4",
        port: 8083,
    },
];

/// The classes of filesystem volumes, as `docs/volumes.md` advises them.
fn classes() -> [(&'static str, Value); 3] {
    [
        // With this mode, nginx can read its pages only if kubelet has applied the pod's fsGroup.
        ("root", json!({"nfsRootSquash": "false", "mode": "0750"})),
        ("owner", json!({"uid": "999", "gid": "999", "mode": "0700"})),
        (
            "group",
            json!({"gid": FS_GROUP.to_string(), "mode": "2770"}),
        ),
    ]
}

impl Site {
    /// The names of its claims, each with its class.
    fn claims(&self) -> [(String, &'static str); 3] {
        [
            ("postgres", self.databases),
            ("mariadb", self.databases),
            ("nginx", self.pages),
        ]
        .map(|(server, class)| (format!("{}-{server}", self.name), class))
    }

    fn start<'a>(&self, objects: &'a Objects, node: &'static str) -> Pod<'a> {
        let container = |server: &str| {
            json!({
                "name": server, "image": servers_image(), "imagePullPolicy": "Never",
                "command": [format!("start-{server}")],
                "volumeMounts": [{"name": format!("{}-{server}", self.name), "mountPath": DATA}],
            })
        };
        let mut nginx = container("nginx");
        nginx["args"] = json!([self.port.to_string()]);
        nginx["securityContext"] = json!({"runAsUser": 101, "runAsGroup": 101});
        let mut pages = nginx["volumeMounts"][0].take();
        pages["subPath"] = "sites/shop".into();
        nginx["volumeMounts"] = json!([pages, {"name": SHARED, "mountPath": "/shared"}]);
        let claims = self.claims().map(|(claim, _)| claim);
        let claims = claims.iter().map(String::as_str).chain([SHARED]);
        let volume = |claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": self.name},
            "spec": {
                "hostNetwork": true, "automountServiceAccountToken": false, "restartPolicy": "Never",
                "terminationGracePeriodSeconds": 1, "nodeSelector": {"kubernetes.io/hostname": node},
                "securityContext": {"fsGroup": FS_GROUP},
                "containers": [nginx, container("postgres"), container("mariadb")],
                "volumes": claims.map(volume).collect::<Vec<_>>(),
            },
        });
        objects.create(&format!("{USERS}/pods"), &pod);
        // kubelet lists the states of containers by their names, so the first one is not that of nginx.
        Pod::wait_until_running(objects, self.name, node).container("nginx")
    }

    fn write(&self, pod: &Pod<'_>) {
        let name = self.name;
        pod.ok(&format!("echo {name} > {DATA}/index.html"));
        let row = format!("create table t (site text); insert into t values ('{name}')");
        query(&pod.container("postgres"), PSQL, &row);
        let in_database = format!("create database shop; use shop; {row}");
        query(&pod.container("mariadb"), MARIADB, &in_database);
    }

    fn assert_written(&self, pod: &Pod<'_>) {
        // The container has no probe, so it is ready before nginx listens.
        let page = pod.ok(&format!(
            "for try in $(seq 60); do wget -qO- http://127.0.0.1:{}/ && exit; sleep 2; done; exit 1",
            self.port
        ));
        let postgres = query(&pod.container("postgres"), PSQL, "select * from t");
        let mariadb = query(&pod.container("mariadb"), MARIADB, "select * from shop.t");
        let read = [page.trim(), postgres.trim(), mariadb.trim()];
        assert_eq!(read, [self.name; 3], "nginx, PostgreSQL and MariaDB");
    }
}

/// Waits until a server answers, and runs SQL on it. If the server exits, so does its container, and this fails.
fn query(container: &Pod<'_>, client: &str, sql: &str) -> String {
    // The first start can take longer than one command may. Trying the client meanwhile would slow it down further.
    let wait = "for try in $(seq 60); do [ -S /tmp/mariadb.sock -o -S /tmp/.s.PGSQL.5432 ] && echo up && break; sleep 5; done";
    let is_up = (0..6).any(|_| container.ok(wait).contains("up"));
    assert!(is_up, "there is no socket for {client}");
    container.ok(&format!(
        "for try in $(seq 100); do {client} 'select 1' >/dev/null 2>&1 && break; sleep 5; done; {client} \"{sql}\""
    ))
}

/// Runs SQL on the database that all pods share, waiting for the locks of the others.
fn sqlite(pod: &Pod<'_>, file: &str, sql: &str) -> String {
    pod.ok(&format!(
        "sqlite3 -bail -cmd '.timeout 300000' {file} '{sql}'"
    ))
}

/// Lets all these pods increment one counter at the same time. No increment may be lost.
fn count_together(pods: &[&Pod<'_>], file: &str) {
    sqlite(
        pods[0],
        file,
        "create table c (n); insert into c values (0)",
    );
    let increments = "update c set n = n + 1;".repeat(INCREMENTS);
    thread::scope(|scope| {
        for pod in pods {
            scope.spawn(|| sqlite(pod, file, &increments));
        }
    });
    for pod in pods {
        let found = sqlite(pod, file, "select n from c; pragma integrity_check");
        assert_eq!(found.trim(), format!("{}\nok", INCREMENTS * pods.len()));
    }
}

pub(super) fn import_image(nodes: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let image = write_servers_image(folder.path()).unwrap();
    on_all(|vm| {
        if nodes.contains(&vm.name()) {
            vm.put(&image, "/var/tmp/servers.tar").unwrap();
            let import = format!("{CTR} images import --local /var/tmp/servers.tar");
            vm.ok(&format!("{import} && rm /var/tmp/servers.tar"))
                .unwrap();
        }
    });
}

/// Does something for each site, for all at the same time. The closure also gets the site's index.
fn for_each_site<T: Send>(act: impl Fn(usize, &Site) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let act = &act;
        let sites = SITES.iter().enumerate();
        let threads: Vec<_> = sites
            .map(|(index, site)| scope.spawn(move || act(index, site)))
            .collect();
        threads.into_iter().map(|one| one.join().unwrap()).collect()
    })
}

#[test]
fn slow_postgres_mariadb_nginx_and_sqlite_keep_their_data_on_filesystem_volumes_and_on_ext4() {
    let cluster = Cluster::bare();
    send_from_workers();
    let cluster = cluster.with_release(Mode::chosen(), &[]);
    let objects = &cluster.objects;
    import_image(&CONSUMERS);
    for (name, mut parameters) in classes() {
        parameters["pool"] = "tank".into();
        parameters["type"] = "filesystem".into();
        parameters["nfsExportCIDRs"] = "10.0.0.0/8".into();
        let class = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
            "provisioner": DRIVER, "parameters": parameters, "mountOptions": ["nfsvers=4.2", "hard"],
        });
        objects.create(CLASSES, &class);
    }
    let many = json!({"accessModes": ["ReadWriteMany"]});
    objects.claim(SHARED, "zvolt-shared", many);
    let mut claims = vec![SHARED.to_owned()];
    for (claim, class) in SITES.iter().flat_map(Site::claims) {
        objects.claim(&claim, class, json!({}));
        claims.push(claim);
    }

    let pods = for_each_site(|index, site| {
        let pod = site.start(objects, CONSUMERS[index % 2]);
        site.write(&pod);
        site.assert_written(&pod);
        pod
    });
    count_together(&[&pods[0], &pods[1]], "/shared/counter.db");
    count_together(&[&pods[2], &pods[2]], "/data/counter.db");

    // The databases crash, and have to recover on the other node. A stop could kill MariaDB in the middle of its shutdown, after it has
    // spoiled `tc.log` and before it has deleted it. It then refuses to start on any filesystem.
    thread::scope(|scope| {
        for pod in pods {
            scope.spawn(|| {
                pod.container("postgres").kill();
                pod.container("mariadb").kill();
                pod.stop();
            });
        }
    });
    // At the second start, kubelet applies the fsGroup to folders that only their server may read.
    for_each_site(|index, site| {
        let pod = site.start(objects, CONSUMERS[(index + 1) % 2]);
        site.assert_written(&pod);
        pod.stop();
    });

    for claim in claims {
        objects.delete_claim(&objects.bound(&claim));
    }
    for (name, _) in classes() {
        objects.delete(&format!("{CLASSES}/{name}"));
    }
    cluster.assert_clean();
}
