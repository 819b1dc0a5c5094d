//! PostgreSQL's own benchmark, with one client. Each volume has a server.

use anyhow::Result;
use zvolt_lab::{Vm, postgres};

use super::counts::{self, COMMITS, Counts};
use super::series::{Series, turns};
use super::volumes::Mounted;

/// The data folder that all servers of a machine begin with.
const TEMPLATE: &str = "/var/tmp/pgbench-template";
/// Vacuum and checkpoints are off, because one server would run them during the turn of another.
const START: &str = "pg_ctl start -t 600 -l /tmp/pgbench-servers.log -o \
    '-c shared_buffers=32MB -c autovacuum=off -c checkpoint_timeout=1d -c jit=off -c listen_addresses= -k /tmp'";
const STOP: &str = "pg_ctl stop -t 600";
const PGBENCH: &str = "pgbench --no-vacuum --protocol=prepared";

struct Server<'a> {
    vm: &'a Vm,
    data: String,
    port: u16,
}

impl Server<'_> {
    fn command(&self, words: &str) -> String {
        format!("({})", postgres::command(&self.data, self.port, words))
    }

    fn run(&self, words: &str) -> Result<()> {
        self.vm.ok(&self.command(words)).map(drop)
    }

    fn add_round(&self, series: &mut Series) -> Result<()> {
        let command = self.command(&format!(
            "{PGBENCH} --transactions=100 --log --log-prefix=/tmp/pgbench-round"
        ));
        // The first transaction also fills the caches of a new session. The third field is the latency in microseconds.
        let log = self.vm.ok(&format!("rm -f /tmp/pgbench-round.*; {command} >&2 && tail -n +2 /tmp/pgbench-round.* | cut -d' ' -f3"))?;
        let micros = log
            .lines()
            .map(str::parse)
            .collect::<Result<Vec<u64>, _>>()?;
        series.add_round(
            micros.iter().sum::<u64>() as f64 / 1e6,
            micros.iter().map(|micros| (micros * 1000, 1)),
        )
    }
}

/// Installs PostgreSQL on a machine, and fills the tables.
pub(super) fn prepare(vm: &Vm) -> Result<()> {
    postgres::install(vm)?;
    vm.ok(&format!(
        "rm -rf {TEMPLATE}; install -d -o nobody -m 700 {TEMPLATE}"
    ))?;
    let server = Server {
        vm,
        data: TEMPLATE.to_owned(),
        port: 5432,
    };
    [
        "initdb --no-sync",
        START,
        "pgbench --initialize --quiet",
        STOP,
    ]
    .into_iter()
    .try_for_each(|words| server.run(words))
}

/// Lets the volumes take turns.
pub(super) fn run(
    storage: &Vm,
    volumes: &[Mounted<'_>],
    rounds: usize,
) -> Result<(Vec<Series>, Vec<Counts>)> {
    let (mut servers, mut all, mut counted) = (Vec::new(), Vec::new(), Vec::new());
    for (volume, port) in volumes.iter().zip(5432..) {
        let server = Server {
            vm: volume.vm,
            data: format!("{}/postgres", volume.folder),
            port,
        };
        volume.vm.ok(&format!(
            "cp -a --sparse=never {TEMPLATE} {} && sync",
            server.data
        ))?;
        server.run(START)?;
        servers.push(server);
        all.push(Series::new(&volume.name)?);
    }
    for index in turns(volumes.len(), rounds) {
        servers[index].add_round(&mut all[index])?;
    }
    for (server, volume) in servers.iter().zip(volumes) {
        let command = server.command(&format!("{PGBENCH} --transactions={COMMITS}"));
        counted.push(counts::of_command(storage, volume, &command)?);
        server.run(&format!("{STOP} --mode=immediate"))?;
    }
    Ok((all, counted))
}
