//! Pushes the images to a registry, with skopeo.

use std::net::IpAddr;
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};
use zvolt_support::command::run;
use zvolt_support::host::{self, tool};
use zvolt_support::progress;

use super::{Built, RECIPES};
use crate::VERSION;

/// Where images are pushed: `HOST[:PORT][/PATH]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registry {
    path: String,
    needs_tls: bool,
}

impl FromStr for Registry {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        // The names of images are in lower case, also where an account's name is not.
        let text = text.trim().to_ascii_lowercase();
        let (scheme, path) = text.split_once("://").unwrap_or(("", &text));
        let path = path.trim_end_matches('/');
        let mut parts = path.split('/');
        let server = parts.next().unwrap_or_default();
        let (host, port) = server.split_once(':').unwrap_or((server, "443"));
        ensure!(
            ["", "http", "https", "docker", "oci"].contains(&scheme)
                && (server.contains(['.', ':']) || host == "localhost")
                && port.parse::<u16>().is_ok()
                && parts.chain([host]).all(is_name),
            "expected a registry's host and a path without a tag, such as registry.example.com/team or docker.io/NAME"
        );
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        Ok(Self {
            path: path.to_owned(),
            needs_tls: scheme != "http" && !is_local,
        })
    }
}

fn is_name(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(is_plain)
        && text.ends_with(is_plain)
        && text.chars().all(|c| is_plain(c) || "._-".contains(c))
}

impl Registry {
    /// Pushes the images, which are in the order of [`RECIPES`], and gives each its new reference.
    pub fn push(&self, images: &mut [Built]) -> Result<()> {
        host::require(&[tool("skopeo", "skopeo")])?;
        for (recipe, image) in RECIPES.iter().zip(images) {
            let reference = format!("{}/{}:{}", self.path, recipe.name, tag_of(image));
            let mut skopeo = Command::new("skopeo");
            skopeo.args(["copy", "--all", "--preserve-digests", "--retry-times=3"]);
            skopeo.args((!self.needs_tls).then_some("--dest-tls-verify=false"));
            skopeo.arg(format!("oci-archive:{}", image.file.display()));
            skopeo.arg(format!("docker://{reference}"));
            progress::part(&format!("pushing {reference}"), || run(&mut skopeo)).with_context(|| {
                format!(
                    "push to {0}. If it needs a password, run `skopeo login` first. If it has no TLS, write http://{0}",
                    self.path
                )
            })?;
            image.reference = reference;
        }
        Ok(())
    }

    /// Helm's options for the pushed images.
    pub fn helm_options(&self, images: &[Built]) -> Vec<String> {
        let all = RECIPES.iter().zip(images);
        all.map(|(recipe, image)| {
            let value = recipe.chart_value;
            format!(
                "--set={value}.repository={}/{},{value}.tag={}",
                self.path,
                recipe.name,
                tag_of(image)
            )
        })
        .collect()
    }
}

/// All builds between two releases have one version. With that as their tag, nodes would keep the first build that they have pulled.
fn tag_of(image: &Built) -> String {
    format!(
        "{VERSION}-{:.12}",
        image.digest.trim_start_matches("sha256:")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_is_read_as_people_write_it() {
        for (text, path, needs_tls) in [
            ("registry.example.com", "registry.example.com", true),
            ("https://example.com/Team/", "example.com/team", true),
            ("docker://nas:5000/a/b", "nas:5000/a/b", true),
            ("http://nas:5000", "nas:5000", false),
            ("127.0.0.1:5000", "127.0.0.1:5000", false),
        ] {
            let path = path.to_owned();
            assert_eq!(
                text.parse::<Registry>().unwrap(),
                Registry { path, needs_tls }
            );
        }
        for wrong in [
            "",
            "team",
            "example.com/zvolt:1",
            "example.com/a b",
            "example.com/a,b=c",
            "-x.y",
            "ftp://a.b",
        ] {
            assert!(wrong.parse::<Registry>().is_err(), "{wrong}");
        }
    }
}
