//! Debian's PostgreSQL on a machine of the lab.

use anyhow::Result;

use crate::{Vm, container};

const ROOT: &str = "/var/tmp/postgres";

/// PostgreSQL, and those of its libraries that the machines lack.
const PACKAGES: [&str; 9] = [
    "postgresql-17",
    "postgresql-client-17",
    "libpq5",
    "libicu76",
    "libldap2",
    "libsasl2-2",
    "libreadline8t64",
    "libxml2",
    "libxslt1.1",
];

/// Copies the programs to a machine.
pub fn install(vm: &Vm) -> Result<()> {
    container::unpack_packages_on(vm, "postgres", &PACKAGES, ROOT)
}

/// The shell command that replaces its shell with a program of PostgreSQL, for the server with this data folder and port.
/// PostgreSQL refuses to run as root.
pub fn command(data: &str, port: u16, words: &str) -> String {
    format!(
        "cd /; exec setpriv --reuid=nobody --regid=nogroup --clear-groups env LANG=C PGHOST=/tmp PGPORT={port} PGDATA={data} \
         PGDATABASE=postgres LD_LIBRARY_PATH={ROOT}/usr/lib/x86_64-linux-gnu {ROOT}/usr/lib/postgresql/17/bin/{words}"
    )
}
