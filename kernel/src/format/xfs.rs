//! Makes an XFS by running `mkfs.xfs`, because no library can do it.
//!
//! Each release of `mkfs.xfs` enables newer features by default, and a kernel does not mount a
//! filesystem with a feature that it does not know. A volume outlives the node that it was made for, so
//! we disable every feature that Linux 5.10 does not know, unless the settings ask for it.

use std::path::Path;

use uuid::Uuid;

use super::Error;
use super::child::Program;
use super::options::XfsSetting;

const MKFS: Program = Program {
    name: "mkfs.xfs",
    package: "xfsprogs",
    paths: ["/usr/sbin/mkfs.xfs", "/sbin/mkfs.xfs"],
};

/// The features that Linux 5.10 knows, by the option and suboption that switch them
/// (`fs/xfs/libxfs/xfs_format.h`).
const KNOWN_TO_LINUX_5_10: [(char, &str); 9] = [
    ('m', "crc"),
    ('m', "finobt"),
    ('m', "rmapbt"),
    ('m', "reflink"),
    ('m', "inobtcount"),
    ('m', "bigtime"),
    ('i', "projid32bit"),
    ('i', "sparse"),
    ('n', "ftype"),
];

pub(super) fn make(settings: &[(XfsSetting, u64)], device: &Path, uuid: Uuid) -> Result<(), Error> {
    let usage = MKFS.usage()?;
    let output = MKFS.run(&arguments(settings, &newer_features(&usage), uuid), device)?;
    if output.status.success() {
        return Ok(());
    }
    // `mkfs.xfs` prints its whole usage text after the error. Keep only the error.
    let reason = output.text.split("; Usage: ").next().unwrap_or_default();
    Err(Error::Program {
        name: MKFS.name,
        device: device.display().to_string(),
        status: output.status.to_string(),
        output: reason.to_owned(),
    })
}

/// The features that the installed `mkfs.xfs` supports and Linux 5.10 does not know. We parse them from the usage text
/// (`[-i size=num,sparse=0|1,nrext64=0|1]`). A fixed list would not work, because an older `mkfs.xfs` rejects suboptions that it does not
/// know.
fn newer_features(usage: &str) -> Vec<(char, &str)> {
    let mut found = Vec::new();
    for option in usage.split("[-").skip(1) {
        let Some(flag @ ('m' | 'i' | 'n')) = option.chars().next() else {
            continue;
        };
        let words = option[1..].split(']').next().unwrap_or_default();
        let switches = words
            .split([' ', '\t', ',', ';'])
            .filter_map(|word| word.strip_suffix("=0|1"))
            .map(|key| (flag, key))
            .filter(|switch| !KNOWN_TO_LINUX_5_10.contains(switch));
        found.extend(switches);
    }
    found
}

/// The arguments of `mkfs.xfs`. `-f`: an interrupted run may have left a superblock. `-K`: no
/// discard, because a new zvol has nothing to discard.
fn arguments(settings: &[(XfsSetting, u64)], newer: &[(char, &str)], uuid: Uuid) -> Vec<String> {
    let chosen = |switch: &(char, &str)| settings.iter().any(|(s, _)| (s.flag, s.key) == *switch);
    let mut words: Vec<String> = ["-q", "-f", "-K", "-m"].map(str::to_owned).into();
    words.push(format!("uuid={uuid}"));
    for (XfsSetting { flag, key, .. }, value) in settings {
        add_setting(&mut words, *flag, key, *value);
    }
    for (flag, key) in newer.iter().filter(|switch| !chosen(switch)) {
        add_setting(&mut words, *flag, key, 0);
    }
    words
}

/// Adds a setting. `mkfs.xfs` takes each option once, with all its settings.
fn add_setting(words: &mut Vec<String>, flag: char, key: &str, value: u64) {
    let option = format!("-{flag}");
    let setting = format!("{key}={value}");
    match words.iter().position(|word| *word == option) {
        Some(at) => {
            words[at + 1].push(',');
            words[at + 1].push_str(&setting);
        }
        None => words.extend([option, setting]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: Uuid = Uuid::from_u128(1);
    const BEGIN: &str = "-q -f -K -m uuid=00000000-0000-0000-0000-000000000001";

    fn chosen(flag: char, key: &str, value: u64) -> (XfsSetting, u64) {
        (XfsSetting::named(flag, key).unwrap(), value)
    }

    #[test]
    fn mkfs_does_not_discard() {
        assert_eq!(arguments(&[], &[], UUID).join(" "), BEGIN);
    }

    #[test]
    fn every_option_is_given_once_with_all_its_settings() {
        let settings = [
            chosen('m', "reflink", 0),
            chosen('i', "size", 1024),
            chosen('m', "bigtime", 1),
            chosen('i', "maxpct", 5),
        ];
        assert_eq!(
            arguments(&settings, &[], UUID).join(" "),
            format!("{BEGIN},reflink=0,bigtime=1 -i size=1024,maxpct=5")
        );
    }

    /// The lines of the usage text are joined with "; ", as `child::read_tail` does.
    #[test]
    fn features_that_linux_5_10_does_not_know_are_off_unless_chosen() {
        let usage_6_13 = "Usage: mkfs.xfs; [-m crc=0|1,uuid=xxx,reflink=0|1,; bigtime=0|1,autofsck=xxx,; metadir=0|1]; \
                       [-d agcount=n,file]; [-i perblock=n|size=num,attr=0|1|2,; sparse=0|1,nrext64=0|1,; exchange=0|1]; \
                       [-l lazy-count=0|1]; [-n size=num,version=2|ci,ftype=0|1,parent=0|1]]; devicename";
        let newer = newer_features(usage_6_13);
        assert_eq!(
            newer,
            [
                ('m', "metadir"),
                ('i', "nrext64"),
                ('i', "exchange"),
                ('n', "parent")
            ]
        );
        assert_eq!(
            arguments(&[chosen('i', "nrext64", 1)], &newer, UUID).join(" "),
            format!("{BEGIN},metadir=0 -i nrext64=1,exchange=0 -n parent=0")
        );
        let usage_5_10 = "[-m crc=0|1,finobt=0|1]; [-i size=num,sparse=0|1]; [-n ftype=0|1]";
        assert_eq!(newer_features(usage_5_10), []);
    }
}
