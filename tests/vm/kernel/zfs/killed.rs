//! A process that is killed in a call of ZFS.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, thread};

use super::streams::send;
use super::{TestPool, WAIT, zfs};

/// The test starts itself as the process to be killed, with a dataset in this variable.
const DATASET: &str = "ZVOLT_TEST_DATASET";
const READY: &str = "renaming";
/// A snapshot's full name has at most 255 bytes, so only one side of its `@` can be this long.
const LONG: usize = 150;

#[test]
fn a_process_that_is_killed_in_a_rename_ends() {
    if let Ok(dataset) = env::var(DATASET) {
        rename_forever(&dataset);
    }
    let (zfs, pool) = (zfs(), TestPool::new());
    let dataset = pool.dataset("v");
    zfs.ensure_parent_filesystem(&dataset).unwrap();
    let snapshot = format!("{dataset}@{}", "s".repeat(LONG));
    zfs.snapshot(&[snapshot], &[]).unwrap();
    for round in 1..=12 {
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["killed_in_a_rename", "--nocapture"])
            .env(DATASET, &dataset)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().ends_with(READY)));
        // Each round hits another moment of the call.
        thread::sleep(Duration::from_millis(7) * round);
        child.kill().unwrap();
        let status = WAIT.until("the child ends", || child.try_wait().unwrap());
        assert_eq!(status.signal(), Some(nix::libc::SIGKILL));
    }
}

/// ZFS starts kernel threads to check the names of the snapshots. A rename that it then refuses does little else.
fn rename_forever(dataset: &str) -> ! {
    let (zfs, too_long) = (zfs(), format!("{dataset}{}", "v".repeat(LONG)));
    let rename = || zfs.rename(dataset, &too_long).unwrap_err().to_string();
    assert!(rename().contains("more than 255 bytes"));
    println!("{READY}");
    loop {
        rename();
    }
}

#[test]
fn replica_receiver_that_is_killed_ends_although_it_has_both_ends_of_the_pipe() {
    const READY: &str = "receiving";
    let zfs = zfs();
    if let Ok(dataset) = env::var(DATASET) {
        let stream = send(&zfs, &format!("{dataset}@1"), None, None);
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(&stream[..1024]).unwrap();
        let copy = format!("{dataset}/{}@1", std::process::id());
        println!("{READY}");
        panic!("{:?}", zfs.receive(&copy, reader.as_fd()));
    }
    let pool = TestPool::new();
    zfs.snapshot(&[format!("{}@1", pool.name)], &[]).unwrap();
    for round in 0..9 {
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["replica_receiver_that_is_killed", "--nocapture"])
            .env(DATASET, &pool.name)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().ends_with(READY)));
        thread::sleep(Duration::from_millis(1 << round));
        child.kill().unwrap();
        let status = WAIT.until("the child ends", || child.try_wait().unwrap());
        assert_eq!(status.signal(), Some(nix::libc::SIGKILL));
    }
}
