//! The processors that releases are built for, and their names.

use std::env::consts::ARCH;

use anyhow::{Context, Result};
use zvolt_support::host::{Tool, tool};

/// A processor architecture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Architecture {
    /// 64-bit x86.
    Amd64,
    /// 64-bit Arm.
    Arm64,
}

/// All of them, in the order of lists.
pub const ALL: [Architecture; 2] = [Architecture::Amd64, Architecture::Arm64];

impl Architecture {
    /// That of this host.
    pub fn of_host() -> Result<Self> {
        let host = ALL.into_iter().find(|one| one.processor() == ARCH);
        host.with_context(|| {
            format!("releases are built on amd64 and arm64, and this host is {ARCH}")
        })
    }

    /// The name that Debian and OCI have for it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// The name that Linux has for it.
    pub fn processor(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// The first part of the names of its compiler and its tools, which is also the name of Debian's folder for its libraries.
    pub fn toolchain(self) -> String {
        format!("{}-linux-gnu", self.processor())
    }

    /// The dynamic linker, which its ABI names.
    pub fn loader(self) -> &'static str {
        match self {
            Self::Amd64 => "/lib64/ld-linux-x86-64.so.2",
            Self::Arm64 => "/lib/ld-linux-aarch64.so.1",
        }
    }

    /// Its compiler and C library on another architecture.
    pub(crate) fn cross_tools(self) -> &'static [Tool] {
        match self {
            Self::Amd64 => AMD64_TOOLS,
            Self::Arm64 => ARM64_TOOLS,
        }
    }
}

const AMD64_TOOLS: &[Tool] = &[
    tool("x86_64-linux-gnu-gcc", "gcc-x86-64-linux-gnu"),
    tool(
        "/usr/x86_64-linux-gnu/lib/libc.so.6",
        "libc6-dev-amd64-cross",
    ),
];
const ARM64_TOOLS: &[Tool] = &[
    tool("aarch64-linux-gnu-gcc", "gcc-aarch64-linux-gnu"),
    tool(
        "/usr/aarch64-linux-gnu/lib/libc.so.6",
        "libc6-dev-arm64-cross",
    ),
];
