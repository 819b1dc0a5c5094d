//! Debian's PostgreSQL under pgbench, while its storage host reboots and loses power.

use zvolt_lab::durability::{Case, keep_caches};
use zvolt_lab::wait::{Wait, accept};
use zvolt_lab::{Vm, postgres, quote};

use super::{Outage, volume_of};
use crate::fleet::{Fleet, retry_while_busy};

/// Few buffers and frequent checkpoints, so that data pages are written long before their fsync.
const SETTINGS: &str =
    "-c shared_buffers=2MB -c checkpoint_timeout=30 -c jit=off -c listen_addresses= -k /tmp";

/// A server with its data on a volume.
pub(crate) struct Database {
    pub(crate) vm: &'static Vm,
    pub(crate) data: String,
    pub(crate) port: u16,
}

impl Database {
    fn command(&self, words: &str) -> String {
        postgres::command(&self.data, self.port, words)
    }

    fn ok(&self, words: &str) -> String {
        let outcome = self.vm.ok(&format!("({})", self.command(words)));
        outcome.unwrap_or_else(|error| panic!("{error:#}\n{}", self.log()))
    }

    fn log(&self) -> String {
        let log = self.vm.run(&format!("cat /tmp/postgres-{}.log", self.port));
        log.unwrap().stdout
    }

    /// Runs initdb with these further options, starts the server, and fills the tables of pgbench.
    pub(crate) fn create(&self, options: &str) {
        let data = &self.data;
        let prepare = format!(
            "rm -f /tmp/postgres-{}.log; install -d -o nobody -m 700 {data}",
            self.port
        );
        self.vm.ok(&prepare).unwrap();
        self.ok(&format!(
            "initdb --data-checksums --no-instructions {options}"
        ));
        self.start();
        self.ok("pgbench --initialize --quiet");
    }

    fn start(&self) {
        let port = self.port;
        self.ok(&format!(
            "pg_ctl start -t 600 -l /tmp/postgres-{port}.log -o '{SETTINGS}'"
        ));
    }

    /// Kills all its processes, as the end of a container does.
    pub(crate) fn kill(&self) {
        let (data, port) = (&self.data, self.port);
        let kill = format!(
            "for p in $(pgrep -x postgres); do grep -qsxz PGPORT={port} /proc/$p/environ || [ /proc/$p/cwd -ef {data} ] && \
             kill -KILL $p; done; rm -f /tmp/.s.PGSQL.{port}*; true"
        );
        self.vm.ok(&kill).unwrap();
    }

    fn number(&self, query: &str) -> u64 {
        self.ok(&format!("psql -Atc '{query}'"))
            .trim()
            .parse()
            .unwrap()
    }

    pub(crate) fn commits(&self) -> u64 {
        self.number("select count(*) from pgbench_history")
    }

    /// Starts pgbench in the background: it may run for longer than a command of the lab may.
    pub(crate) fn start_load(&self) {
        let load = self.command("pgbench --no-vacuum --client=2 --rate=4 --time=3600");
        let file = format!("/tmp/pgbench-{}", self.port);
        let start = format!(
            "rm -f {file}.*; ( ({load}); echo $? > {file}.status) < /dev/null > {file}.report 2>&1 &"
        );
        self.vm
            .ok(&format!("setsid bash -c {}", quote(&start)))
            .unwrap();
    }

    /// Waits until pgbench has ended. Gives whether it has succeeded, and its report.
    fn wait_for_load(&self) -> (bool, String) {
        let file = format!("/tmp/pgbench-{}", self.port);
        let wait = format!("until [ -s {file}.status ]; do sleep 1; done; cat {file}.status");
        let status = self.vm.ok(&wait).unwrap();
        let report = self.vm.ok(&format!("cat {file}.report")).unwrap();
        (status.trim() == "0", report)
    }

    pub(crate) fn wait_for_commits(&self) {
        let wanted = self.commits() + 20;
        // The pauses are long, because the load needs the processor.
        let wait = Wait::seconds(300).every_ms(3000);
        let look = || accept(self.commits(), |commits| *commits >= wanted);
        if let Err(failure) = wait.try_until(&format!("{wanted} commits"), look) {
            panic!("{failure}\n{}", self.log());
        }
    }

    /// Recovers from a crash, and checks all data. `seen` is the number of commits that clients have seen.
    pub(crate) fn recover_and_check(&self, seen: u64) {
        self.vm
            .ok(&format!("rm -f {}/postmaster.pid", self.data))
            .unwrap();
        self.start();
        let found = self.commits();
        eprintln!("clients saw {seen} commits, and {found} are there");
        assert!(seen > 0 && found >= seen);
        let difference = "select abs(sum(abalance) - (select sum(delta) from pgbench_history)) from pgbench_accounts";
        assert_eq!(self.number(difference), 0);
        self.ok("pg_amcheck --install-missing --heapallindexed");
        self.ok("pg_ctl stop -t 600");
        self.ok("pg_checksums --check");
    }
}

/// How many commits pgbench has seen, by its report.
fn commits_seen(report: &str) -> u64 {
    let label = "number of transactions actually processed: ";
    let line = report.lines().find_map(|line| line.strip_prefix(label));
    line.unwrap_or_else(|| panic!("{report}")).parse().unwrap()
}

#[test]
fn slow_postgres_survives_power_cuts_and_reboots_of_its_storage_host() {
    use Outage::{PowerCut, Reboot};
    let mut fleet = Fleet::fresh();
    let [storage, node0, node1] = ["storage0", "node0", "node1"].map(|name| fleet.vm(name));
    for node in [node0, node1] {
        postgres::install(node).unwrap();
    }
    let cases = ["", "standard"].map(|sync| Case::new("ext4", sync, "pooled"));
    let [default, write_back] = [0, 1].map(|number| {
        let volume = fleet.create(&cases[number].wanted());
        volume.attach_and_mount("node0");
        let database = Database {
            vm: node0,
            data: format!("{}/data", volume.target()),
            port: [5432, 5433][number],
        };
        database.create("");
        database
    });
    default.start_load();
    write_back.start_load();
    let mut outage = |outage: Outage, survivors: &[&Database]| {
        keep_caches(storage).unwrap();
        survivors.iter().for_each(|d| d.wait_for_commits());
        outage.happen(storage);
        fleet.start_storage();
    };
    outage(Reboot, &[&default, &write_back]);
    outage(PowerCut, &[&default, &write_back]);
    let (has_succeeded, write_back_report) = write_back.wait_for_load();
    assert!(!has_succeeded, "{write_back_report}");
    let log = write_back.log();
    assert!(
        log.contains("Input/output error") || log.contains("Read-only file system"),
        "{log}"
    );
    for next in [PowerCut, Reboot, PowerCut] {
        outage(next, &[&default]);
    }
    default.wait_for_commits();
    // pgbench takes this signal for the end of its time.
    node0.ok("pkill -ALRM -x pgbench").unwrap();
    let (has_succeeded, default_report) = default.wait_for_load();
    assert!(has_succeeded, "{default_report}");
    let log = default.log();
    let errors = ["ERROR", "FATAL", "PANIC", "WARNING"];
    assert!(!errors.iter().any(|word| log.contains(word)), "{log}");

    let reports = [default_report, write_back_report];
    for ((case, database), report) in cases.into_iter().zip([default, write_back]).zip(reports) {
        let volume = volume_of(&fleet, case, &case.wanted().name);
        // The fence comes first, so that what node0 has only in its memory is lost.
        volume.detach("node0").unwrap();
        database.kill();
        retry_while_busy(|| volume.unpublish("node0"));
        retry_while_busy(|| volume.unstage("node0"));
        volume.attach_and_mount("node1");
        Database {
            vm: node1,
            ..database
        }
        .recover_and_check(commits_seen(&report));
        volume.unmount_and_detach("node1");
        case.check_filesystem(storage, "tank").unwrap();
        volume.delete();
    }
    fleet.assert_clean();
}
