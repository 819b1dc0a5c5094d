//! Lists the datasets that ZFS keeps statistics for: the zvols that have a device, and the filesystems that are mounted.

use std::fs;
use std::path::Path;

use super::pool::KSTATS;

/// The names of the active datasets of all pools. This takes no lock that a hung pool can hold. Old versions of ZFS show the former name of
/// a dataset that was renamed while it was active.
pub fn active_datasets(proc: &Path) -> Vec<String> {
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    entries(&proc.join(KSTATS))
        .flat_map(|pool| entries(&pool.path()))
        .filter(|file| file.file_name().as_encoded_bytes().starts_with(b"objset-"))
        .filter_map(|file| dataset_name(&fs::read_to_string(file.path()).ok()?))
        .collect()
}

/// Reads the row `dataset_name 7 tank/my disk`. The number is the type of the value.
fn dataset_name(statistics: &str) -> Option<String> {
    let mut rows = statistics.lines();
    let row = rows.find_map(|row| row.strip_prefix("dataset_name "))?;
    let (_type, name) = row.trim_start().split_once(' ')?;
    Some(name.trim_start().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_its_spaces_and_other_files_are_passed_over() {
        let proc = tempfile::tempdir().unwrap();
        assert!(active_datasets(proc.path()).is_empty());
        let pool = proc.path().join(KSTATS).join("tank");
        fs::create_dir_all(&pool).unwrap();
        let statistics = "31 1 0x01 27 7600 40 41\nname      type data\ndataset_name      7    tank/my disk\nwrites      4    0\n";
        for file in ["objset-0x36", "iostats", "../arcstats"] {
            fs::write(pool.join(file), statistics).unwrap();
        }
        assert_eq!(active_datasets(proc.path()), ["tank/my disk"]);
    }
}
