//! `zvolt completions` and `zvolt man`: shell completions and manual pages, generated from the command line's
//! definition.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use clap_complete::Shell;

use super::output::print;

/// Options of `zvolt completions`.
#[derive(Debug, Args)]
pub(super) struct Completions {
    /// The shell to print completions for
    #[arg(value_enum)]
    shell: Shell,
}

/// Options of `zvolt man`.
#[derive(Debug, Args)]
pub(super) struct Man {
    /// Directory to write the pages to; created if it is missing
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

pub(super) fn print_completions(options: &Completions) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(options.shell, &mut super::command(), "zvolt", &mut script);
    print(&String::from_utf8(script)?)
}

pub(super) fn write_pages(options: &Man) -> Result<()> {
    let Man { directory } = options;
    fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(super::command(), directory))
        .and_then(|()| clap_mangen::generate_to(super::kubectl::command(), directory))
        .with_context(|| format!("write the manual pages to {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_a_manual_page() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("man1");
        let options = Man { directory };
        write_pages(&options).unwrap();
        let root = super::super::command();
        for command in root.get_subcommands().filter(|one| !one.is_hide_set()) {
            let page = options
                .directory
                .join(format!("zvolt-{}.1", command.get_name()));
            assert!(page.exists(), "{}", page.display());
        }
        for page in ["kubectl-zvolt.1", "kubectl-zvolt-bundle.1"] {
            assert!(options.directory.join(page).exists(), "{page}");
        }
    }

    #[test]
    fn each_packaged_env_file_lists_only_variables_of_its_command() {
        for mode in ["standalone", "agent", "node"] {
            let file = format!(
                "{}/deploy/packages/settings/{mode}.env",
                env!("CARGO_MANIFEST_DIR")
            );
            let mut command = super::super::command();
            command.build();
            let command = command.find_subcommand(mode).unwrap();
            let known: Vec<_> = command
                .get_arguments()
                .filter_map(|arg| arg.get_env())
                .collect();
            let text = fs::read_to_string(file).unwrap();
            let settings = text.lines().filter_map(|line| line.strip_prefix("#ZVOLT"));
            let mut count = 0;
            for setting in settings {
                let (name, _) = setting.split_once('=').unwrap();
                let name = format!("ZVOLT{name}");
                assert!(known.iter().any(|one| **one == *name), "{mode}: {name}");
                count += 1;
            }
            assert!(count > 2, "{mode}");
        }
    }
}
