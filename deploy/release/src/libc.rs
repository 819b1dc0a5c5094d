//! The libraries that a program needs, and whether all systems that its package promises have them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use zvolt_support::command::run;

/// The C library of the oldest promised system, Ubuntu 22.04. That of Debian 12 is 2.36.
const PROMISED: Version = (2, 35);

type Version = (u32, u32);

/// The packages that a program needs, as a control file names them. Fails if it would not start on all promised systems.
pub(super) fn packages(program: &Path) -> Result<String> {
    let mut readelf = Command::new("readelf");
    readelf.args(["--wide", "--dynamic", "--dyn-syms"]);
    let text = run(readelf.arg(program))?;
    packages_of(&text).with_context(|| format!("{}", program.display()))
}

fn packages_of(text: &str) -> Result<String> {
    let functions = functions(text);
    let newer: Vec<String> = functions
        .iter()
        .filter(|(_, version)| **version > PROMISED)
        .map(|(name, (major, minor))| format!("{name} (glibc {major}.{minor})"))
        .collect();
    let (major, minor) = PROMISED;
    ensure!(
        newer.is_empty(),
        "would not start on Ubuntu 22.04, which has glibc {major}.{minor}: it needs {}. Build the release on Debian 12 or \
         Ubuntu 22.04",
        newer.join(", ")
    );
    let oldest = functions.values().max();
    let (major, minor) =
        oldest.context("needs no function of glibc, so it is not the program of a package")?;
    let mut packages = BTreeSet::new();
    for library in libraries(text) {
        packages.insert(match library {
            "libc.so.6" | "libm.so.6" | "ld-linux-x86-64.so.2" | "ld-linux-aarch64.so.1" => {
                format!("libc6 (>= {major}.{minor})")
            }
            "libgcc_s.so.1" => "libgcc-s1".to_owned(),
            "libudev.so.1" => "libudev1".to_owned(),
            other => bail!("is linked to {other}, which no package is known for"),
        });
    }
    Ok(packages.into_iter().collect::<Vec<_>>().join(", "))
}

/// The functions of the C library that a program needs, each with its version.
fn functions(text: &str) -> BTreeMap<&str, Version> {
    let words = text.split_whitespace();
    words
        .filter_map(|word| {
            let (name, version) = word.split_once("@GLIBC_")?;
            let mut parts = version.split('.').map(str::parse);
            match (parts.next(), parts.next()) {
                (Some(Ok(major)), Some(Ok(minor))) => Some((name, (major, minor))),
                _ => None,
            }
        })
        .collect()
}

/// The libraries that a program is linked to.
fn libraries(text: &str) -> impl Iterator<Item = &str> {
    let needed = text.lines().filter(|line| line.contains("(NEEDED)"));
    needed.filter_map(|line| line.split(['[', ']']).nth(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "
Dynamic section at offset 0x16b48f0 contains 30 entries:
  Tag        Type                         Name/Value
 0x0000000000000001 (NEEDED)             Shared library: [libgcc_s.so.1]
 0x0000000000000001 (NEEDED)             Shared library: [libc.so.6]
 0x000000000000000c (INIT)               0x4ae000
Symbol table '.dynsym' contains 4 entries:
   Num:    Value          Size Type    Bind   Vis      Ndx Name
     1: 0000000000000000     0 FUNC    GLOBAL DEFAULT  UND memcpy@GLIBC_2.14 (3)
     2: 0000000000000000     0 FUNC    GLOBAL DEFAULT  UND dlopen@GLIBC_2.34 (2)
     3: 0000000000000000     0 FUNC    GLOBAL DEFAULT  UND _Unwind_Backtrace@GCC_3.3 (4)
";

    #[test]
    fn a_program_depends_on_the_newest_version_that_a_function_has() {
        assert_eq!(packages_of(OUTPUT).unwrap(), "libc6 (>= 2.34), libgcc-s1");
    }

    #[test]
    fn a_program_that_a_promised_system_cannot_start_is_refused() {
        let newer = OUTPUT.replace("dlopen@GLIBC_2.34", "__isoc23_strtol@GLIBC_2.38");
        let error = packages_of(&newer).unwrap_err().to_string();
        assert!(error.contains("__isoc23_strtol (glibc 2.38)"), "{error}");
        let linked = OUTPUT.replace("libgcc_s.so.1", "libzfs.so.6");
        let error = packages_of(&linked).unwrap_err().to_string();
        assert!(error.contains("libzfs.so.6"), "{error}");
    }
}
