//! The chart as Flux and Argo CD use it: from a Git repository, and again at every sync.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;
use zvolt_lab::chart::{self, Helm};

use super::modes::with;
use super::{objects, of_kind, parse};

/// The chart's tracked files, without symbolic links, as Flux packs them.
fn packed_chart() -> TempDir {
    let mut git = Command::new("git");
    git.current_dir(chart::folder()).args(["ls-files", "-z"]);
    let listed = git.output().unwrap();
    assert!(listed.status.success(), "{listed:?}");
    let copy = tempfile::tempdir().unwrap();
    for file in str::from_utf8(&listed.stdout)
        .unwrap()
        .split_terminator('\0')
    {
        let (from, to) = (chart::folder().join(file), copy.path().join(file));
        if !from.is_symlink() {
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            fs::copy(from, to).unwrap();
        }
    }
    copy
}

fn render(folder: &Path, values: &str) -> anyhow::Result<Vec<Value>> {
    let folder = folder.to_str().unwrap();
    let arguments = [
        "template",
        "zvolt",
        folder,
        "--namespace",
        chart::NAMESPACE,
        "--set",
        values,
    ];
    Ok(parse(&Helm::from_env()?.run(&arguments)?))
}

/// Two renderings are compared, so this also fails if a template makes up a value, which would change at every sync.
#[test]
fn the_chart_renders_whole_from_its_tracked_files_without_links() {
    let values = "attach.mode=direct,metrics.enabled=true,metrics.operator=true";
    let packed = render(packed_chart().path(), values).unwrap();
    let definitions = of_kind(&packed, "CustomResourceDefinition");
    assert_eq!(definitions.len(), crate::plane::KINDS.len());
    assert!(packed == with(values));
}

#[test]
fn a_chart_without_its_definitions_is_refused() {
    let copy = packed_chart();
    fs::remove_dir_all(copy.path().join("definitions")).unwrap();
    let error = format!(
        "{:#}",
        render(copy.path(), "crds.install=true").unwrap_err()
    );
    assert!(error.contains("no files in definitions/"), "{error}");
    render(copy.path(), "crds.install=false").unwrap();
}

#[test]
fn a_commit_in_the_version_gives_a_valid_label() {
    let copy = packed_chart();
    let file = copy.path().join("Chart.yaml");
    let version = env!("CARGO_PKG_VERSION");
    let line = format!("\nversion: {version}");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(file, text.replace(&line, &format!("{line}+6f8c8c9"))).unwrap();
    for object in render(copy.path(), "attach.mode=direct").unwrap() {
        let label = &object["metadata"]["labels"]["helm.sh/chart"];
        assert_eq!(*label, format!("zvolt-{version}_6f8c8c9"));
    }
}

#[test]
fn a_rendered_installation_is_the_same_as_a_rendered_upgrade() {
    for mode in ["auto", "direct"] {
        let mut values = chart::values(Path::new("examples/classes.yaml")).to_vec();
        values.push(format!("--set=attach.mode={mode}"));
        let installed = objects(&values);
        values.push("--is-upgrade".into());
        assert!(installed == objects(&values), "{mode}");
    }
}

#[test]
fn argo_cd_keeps_what_helm_keeps_and_applies_the_csi_driver_first() {
    let mut kept = 0;
    for object in with("attach.mode=direct") {
        let (kind, annotations) = (&object["kind"], &object["metadata"]["annotations"]);
        if annotations["helm.sh/resource-policy"] == "keep" {
            let options = &annotations["argocd.argoproj.io/sync-options"];
            assert_eq!(options, "Prune=false,Delete=false", "{kind}");
            kept += 1;
        }
        let is_first = annotations["argocd.argoproj.io/sync-wave"] == "-1";
        assert_eq!(is_first, kind == "CSIDriver", "{kind}");
        if kind == "Secret" || kind == "ConfigMap" {
            assert_eq!(
                object.get("data"),
                None,
                "a sync would undo what the controller writes"
            );
        }
    }
    // The definitions, the policy zvolt-data with its binding, and the three objects of the channel.
    assert_eq!(kept, crate::plane::KINDS.len() + 5);
}
