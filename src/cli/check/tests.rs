//! `zvolt check` on the sample files, which are also the seeds of its fuzz target, and on their variants.

use std::path::Path;

use super::file;
use super::report::{FileReport, Report, Severity};

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

fn sample(name: &str) -> String {
    read(&format!("tests/fuzz/seeds/check/{name}"))
}

fn check(text: &str) -> FileReport {
    file::check("f", text.as_bytes())
}

/// Asserts that the errors are exactly on these lines, each with its words. Line 0 stands for the whole file.
#[track_caller]
fn assert_errors(text: impl AsRef<[u8]>, expected: &[(usize, &str)]) {
    let lines = file::check("f", text.as_ref()).lines();
    let errors: Vec<&str> = lines.lines().filter(|l| l.contains(": error: ")).collect();
    assert_eq!(errors.len(), expected.len(), "{lines}");
    for (error, (line, words)) in std::iter::zip(errors, expected) {
        let place = format!("f:{line}: ").replace(":0:", ":");
        assert!(
            error.starts_with(&place) && error.contains(words),
            "{place}{words} is not in:\n{lines}"
        );
    }
}

/// A StorageClass whose next parameter is on line 8.
fn class(rest: &str) -> String {
    format!(
        "apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata:\n  name: a\n\
         provisioner: zfs.csi.randomvariable.co.uk\nparameters:\n  pool: tank\n{rest}\n"
    )
}

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

#[test]
fn valid_files_pass_and_each_object_is_named() {
    for (text, names) in [
        (sample("classes.yaml"), "fast shared archive"),
        (sample("anchors.yaml"), "plain small"),
        (sample("list.json"), "fast cloud"),
        (sample("volume.hcl"), "data"),
        (sample("volume.json"), "shared"),
        (read("deploy/nomad/volume.hcl"), "data"),
    ] {
        let report = check(&text);
        let found: Vec<&str> = report.objects.iter().map(|o| o.name.as_str()).collect();
        assert_eq!(found.join(" "), names, "{}", report.lines());
        let findings = report.count(Severity::Error) + report.count(Severity::Warning);
        assert_eq!(findings, 0, "{}", report.lines());
    }
}

#[test]
fn every_fault_is_reported_on_its_line_with_the_name_of_the_class() {
    assert_errors(
        sample("faults.yaml"),
        &[
            (9, "write \"off\""),
            (10, "write \"0770\""),
            (11, "power of two"),
            (12, "did you mean logbias?"),
            (15, "bind"),
            (16, "Delete or Retain"),
        ],
    );
    assert!(
        check(&sample("faults.yaml"))
            .lines()
            .contains(":11: error: StorageClass faulty: ")
    );
}

#[test]
fn the_answer_is_the_same_however_a_file_was_saved() {
    for name in ["classes.yaml", "faults.yaml", "anchors.yaml", "list.json"] {
        let text = sample(name);
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let mut forms = vec![
            utf16(&windows, u16::to_le_bytes),
            utf16(&windows, u16::to_be_bytes),
            windows.into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            text.replace('\n', "  \n").into_bytes(),
            text.trim_end().into(),
            text.replace(": ", ":\t").into_bytes(),
        ];
        if name.ends_with(".json") {
            forms.push(text.replace("  ", "\t").into_bytes());
        } else {
            forms.push(text.replace('\n', " # note\n").into_bytes());
            forms.push([text.as_bytes(), b"---\n# gr\xfc\xdf\n---\n...\n"].concat());
            forms.push(text.replace("---\n", "---\n\u{feff}").into_bytes());
        }
        for (index, form) in forms.iter().enumerate() {
            let lines = file::check("f", form).lines();
            assert_eq!(lines, check(&text).lines(), "{name}, form {index}");
        }
    }
}

#[test]
fn a_stream_of_json_objects_keeps_its_lines() {
    let one = r#"{"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttributesClass", "metadata": {"name": "a"},
        "driverName": "zfs.csi.randomvariable.co.uk", "parameters": {"compression": false}}"#;
    let expected = [(2, "needs quotes"), (4, "needs quotes")];
    assert_errors(format!("{one}\n{one}\n"), &expected);
}

#[test]
fn exactly_the_scalars_that_kubernetes_does_not_read_as_text_need_quotes() {
    let needs_quotes = |value: &str| {
        let report = check(&class(&format!("  sync: {value}")));
        report.lines().contains("needs quotes")
    };
    for value in "off|On|YES|n|true|0770|089|1e3|1_000|0x1F|0o17|-1|.5|1.|.inf|!!int '1'".split('|')
    {
        assert!(needs_quotes(value), "{value}");
    }
    for value in "'off'|\"1\"|oFF|16k|1:30|2027-01-01|1.2.3|1e|inf|0x|_1|!!str 1|~".split('|') {
        assert!(!needs_quotes(value), "{value}");
    }
    let expected = [(8, "write \"1e3\""), (8, "is \"1e3\"")];
    assert_errors(class("  volBlockSize: 1e3"), &expected);
}

#[test]
fn what_kubernetes_refuses_or_misreads_is_an_error() {
    for (rest, line, words) in [
        (
            "  fsType: xfs\n  csi.storage.k8s.io/fstype: xfs",
            9,
            "together with fsType",
        ),
        (
            "  csi.storage.k8s.io/fsType: xfs",
            8,
            "write csi.storage.k8s.io/fstype",
        ),
        ("  CSI.storage.k8s.io/fstype: xfs", 8, "default filesystem"),
        ("  csi.storage.k8s.io/pvc/name: a", 8, "does not allow"),
        (
            "  csi.storage.k8s.io/node-stage-secret-name: a",
            8,
            "secret-namespace",
        ),
        ("  csi.storage.k8s.io/fstype: btrfs", 8, "write ext4"),
        (
            "  csi.storage.k8s.io/fstype: zfs\n  readIOPS: \"100\"",
            9,
            "type block",
        ),
        ("  fstype: XFS\n  mkfsoptions: -m 1", 9, "mkfsOptions"),
        ("  pool: fast", 8, "twice, also on line 7"),
        ("  <<: {pool: fast}", 8, "twice"),
        ("  sync: [always]", 8, "is a list"),
        ("  sync:", 8, "is empty"),
        ("sync: always", 8, "indent it"),
        ("\u{a0}\u{a0}sync: always", 8, "no-break spaces"),
        ("mountoptions: [ro]", 8, "did you mean mountOptions?"),
        ("mountOptions: noatime", 8, "must be a list"),
        ("allowVolumeExpansion: \"true\"", 8, "without quotes"),
    ] {
        assert_errors(class(rest), &[(line, words)]);
    }
    for (right, wrong, line, words) in [
        ("StorageClass", "Storageclass", 2, "write StorageClass"),
        ("StorageClass", "Class", 2, "write StorageClass"),
        ("kind: StorageClass", "", 1, "kind is missing"),
        ("k8s.io/v1", "k8s.io/v1beta1", 1, "apiVersion"),
        ("name: a", "name: A_b", 4, "lower-case"),
        ("zfs.csi.randomvariable.co.uk", "zvolt", 5, "write zfs.csi."),
        (".co.uk", ".co.ku", 5, "write zfs.csi."),
    ] {
        assert_errors(class("").replace(right, wrong), &[(line, words)]);
    }
    let hidden = class("apiVersion: v1\nkind: Namespace");
    assert_errors(hidden, &[(0, "nothing to check"), (8, "---"), (9, "---")]);
}

#[test]
fn an_attributes_class_has_only_parameters_that_can_change() {
    let with = |parameter: &str| sample("classes.yaml").replace("compression: zstd-19", parameter);
    assert_errors(with("recordsize: 1M"), &[(39, "cannot be changed")]);
    let empty = with("").replace("keyRotation: 2027-01-01", "");
    assert_errors(empty, &[(38, "changes nothing")]);
}

#[test]
fn a_file_that_cannot_be_checked_fails_with_its_cause() {
    let aliases: String = (1..40)
        .map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1))
        .collect();
    for (text, line, words) in [
        (String::new(), 0, "empty"),
        ("# a comment\n---\n".into(), 0, "empty"),
        ("kind: Pod\n---\nkind: Secret".into(), 0, "only Pod, Secret"),
        ("kind: List\nitems: []".into(), 0, "nothing to check"),
        ("storageClasses:\n- name: a".into(), 0, "helm template"),
        ("kind: HelmRelease".into(), 0, "yq .spec.values"),
        ("kind: Application".into(), 0, "argocd app manifests"),
        ("job \"a\" {\n}".into(), 0, "Nomad job"),
        (
            "type = \"host\"\nplugin_id = \"mkdir\"".into(),
            0,
            "nothing to check",
        ),
        (class("\tsync: always"), 8, "with a tab"),
        (class("  sync: {{ .Values.sync }}"), 8, "helm template"),
        (class("  sync: \"{{ .Values.sync }}\""), 8, "helm template"),
        (
            format!("{{{{- if .Values.a }}}}\n{}", class("")),
            1,
            "helm template",
        ),
        (format!("```yaml\n{}```", class("")), 1, "Markdown"),
        (
            class("").replace("kind: ", "kind:\u{a0}"),
            2,
            "no-break spaces",
        ),
        (
            format!("// note\n{}", sample("list.json")),
            1,
            "comment with //",
        ),
        (class("  sync: *missing"), 8, "invalid YAML"),
        ("- ".repeat(200), 1, "nested too deeply"),
        (format!("a = {}", "[".repeat(200)), 1, "nested too deeply"),
        ("id = \"a\nname = \"b\"".into(), 1, "closing quote"),
        ("id = \"a\"\nname = b".into(), 2, "double quotes"),
        ("id = \"a\"\nparameters {\n".into(), 2, "never closed"),
    ] {
        assert_errors(text, &[(line, words)]);
    }
    assert_errors(utf16(&class(""), u16::to_le_bytes), &[(0, "UTF-16")]);
    let lines = check(&format!("a0: &a0 x\n{aliases}")).lines();
    assert!(lines.contains("too much data"), "{lines}");
}

#[test]
fn templates_in_other_objects_do_no_harm() {
    let rule = "---\nkind: PrometheusRule\nspec:\n  summary: '{{ $labels.pool }} is full'";
    assert_errors(class(rule), &[]);
}

#[test]
fn faults_of_a_nomad_volume_are_reported_on_their_lines() {
    let volume = sample("volume.hcl");
    for (right, wrong, line, words) in [
        (
            "single-node-writer",
            "multi-node-multi-writer",
            9,
            "MULTI_NODE_MULTI_WRITER",
        ),
        ("single-node-writer", "rwo", 10, "one of single-node-writer"),
        ("\"noatime\",", "\"noatime\", \"bind\"", 16, "bind"),
        ("mount_flags", "flags", 16, "only fs_type and mount_flags"),
        ("fs_type     = \"xfs\"", "fs_type = \"btrfs\"", 14, "btrfs"),
        ("fstype\" = \"xfs\"", "fstype\" = \"ext4\"", 14, "differs"),
        ("= 8192", "= 08192", 29, "needs quotes"),
        ("= true", "= \"best\"", 30, "parameter compression"),
        ("reflink=0", "1", 31, "mkfsOptions"),
        ("10GiB", "20GB", 7, "raise capacity_max"),
        ("10GiB", "20GiB", 7, "less than capacity_min"),
        ("10GiB", "ten", 6, "such as"),
        ("// A", "\u{feff}// A", 1, "byte order mark"),
    ] {
        assert_errors(volume.replace(right, wrong), &[(line, words)]);
    }
    assert_errors(volume.replace('\n', "\r\n"), &[]);
    let raw =
        "capability { access_mode = \"single-node-writer\", attachment_mode = \"block-device\" }";
    assert_errors(format!("{volume}{raw}"), &[(35, "same attachment_mode")]);
    let registered = "id = \"a\"\ntype = \"csi\"\nplugin_id = \"zvolt\"\nexternal_id = \"a\"\n";
    assert_errors(format!("{registered}{raw}"), &[]);
}

/// The converted classes of a sample, which must pass the check themselves.
fn converted(name: &str) -> Vec<String> {
    let classes = check(&sample(name)).objects.into_iter();
    let classes: Vec<String> = classes.filter_map(|object| object.converted).collect();
    classes.iter().for_each(|class| assert_errors(class, &[]));
    classes
}

#[track_caller]
fn assert_has(class: &str, wanted: &[&str], unwanted: &[&str]) {
    for text in wanted {
        assert!(class.contains(text), "{text} is not in:\n{class}");
    }
    for text in unwanted {
        assert!(!class.contains(text), "{text} is in:\n{class}");
    }
}

#[test]
fn a_class_of_zfs_localpv_keeps_its_meaning() {
    let classes = converted("zfs-localpv.yaml");
    let dataset = [
        "  name: datasets-zvolt\n",
        "  pool: \"tank\"\n  type: \"filesystem\"\n  volBlockSize: \"1M\"\n  compression: \"gzip-9\"\n",
        "reclaimPolicy: Retain\n",
        "Left out dedup",
        "Left out volblocksize",
        "Left out allowedTopologies",
        "TO DO: set nfsExportCIDRs",
    ];
    assert_has(&classes[0], &dataset, &["provisioning"]);
    assert_eq!(check(&classes[0]).count(Severity::Warning), 1);
    let zvol = [
        "  provisioning: \"thick\"\n",
        "  volBlockSize: \"8k\"\n",
        "  encryption: \"file/change-me\"\n",
        "Replaced the filesystem btrfs",
        "Left out sync",
    ];
    assert_has(&classes[1], &zvol, &["disabled"]);
}

#[test]
fn classes_of_other_drivers_are_converted_without_losing_protection() {
    let democratic = [
        "datasetParentName",
        "  csi.storage.k8s.io/fstype: \"xfs\"\n",
        "allowVolumeExpansion: true\nmountOptions:\n  - \"noatime\"\n",
        "Left out detachedVolumesFromSnapshots",
        "is-default-class",
    ];
    let class = &converted("democratic-csi.yaml")[0];
    assert_has(class, &democratic, &["chap", "- \"bind"]);
    let secure = ["authentication: \"tls\"", "encryption: \"transit\""];
    assert_has(&converted("zfs-csi.yaml")[0], &secure, &["nvmeTLS"]);
    assert_has(&converted("list.json")[0], &["  encryption: "], &["gp3"]);
}

#[test]
fn the_report_says_that_a_class_was_converted() {
    let lines = check(&sample("zfs-localpv.yaml")).lines();
    assert_has(&lines, &[": converted: StorageClass "], &["not checked"]);
}

#[test]
fn the_json_report_has_the_place_of_each_finding() {
    let report = Report::new(vec![check(&class("  sync: never"))]);
    let json = serde_json::to_value(&report).unwrap();
    let object = &json["files"][0]["objects"][0];
    assert_eq!((&json["errors"], &object["name"]), (&1.into(), &"a".into()));
    assert_eq!(object["findings"][0]["line"], 8);
    assert_eq!(object["findings"][0]["severity"], "error");
}

#[test]
fn settings_that_can_lose_data_get_a_warning_and_pass() {
    for (rest, warnings) in [
        ("  Sync: Disabled", 1),
        ("  mkfsOptions: -O ^has_journal", 1),
        ("mountOptions: [noload, 'noatime,barrier=0']", 2),
        ("mountOptions: [ro, noload, nobarrier, barrier]", 0),
        ("  type: filesystem\nmountOptions: [soft]", 1),
        ("  type: filesystem\nmountOptions: [soft, hard]", 0),
    ] {
        let report = check(&class(rest));
        let found = [Severity::Error, Severity::Warning].map(|severity| report.count(severity));
        assert_eq!(found, [0, warnings], "{rest}\n{}", report.lines());
    }
}
