//! The roles of a machine, and what they need of it.

use std::path::Path;

use clap::ValueEnum;
use serde::Serialize;
use zvolt_kernel::preflight::{self, Finding, Roots};

/// The role of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A machine that uses volumes
    Node,
    /// A storage host, which has pools with volumes
    Agent,
}

/// What prevents the driver from serving in these roles.
pub fn preflight_findings(roots: &Roots, kubelet_dir: &Path, roles: &[Role]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for role in roles {
        let of_role = match role {
            Role::Node => preflight::node(roots, kubelet_dir),
            Role::Agent => preflight::agent(roots),
        };
        for finding in of_role {
            // Some requirements are the same for both roles.
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
    findings
}
