//! Checks that every safety rule has a test on the lab's machines that names it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::folders::workspace;

/// The rules in the table of docs/architecture.md.
const RULES: std::ops::RangeInclusive<u32> = 1..=15;

/// Finds the numbers of the rules that tests below `dir` name: `fn rule_04_…`.
fn find_rules(dir: &Path, found: &mut BTreeSet<u32>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            find_rules(&path, found);
        } else if path.extension().is_some_and(|e| e == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            found.extend(text.split("fn rule_").skip(1).filter_map(|rest| {
                let (number, _) = rest.split_once('_')?;
                number.parse::<u32>().ok()
            }));
        }
    }
}

#[test]
fn every_rule_has_a_test_that_names_it() {
    let mut found = BTreeSet::new();
    find_rules(&workspace().join("tests/vm"), &mut found);
    let missing: Vec<u32> = RULES.filter(|rule| !found.contains(rule)).collect();
    assert!(missing.is_empty(), "no test names {missing:?}");
}

#[test]
fn the_table_has_exactly_these_rules() {
    let text = fs::read_to_string(workspace().join("docs/architecture.md")).unwrap();
    for rule in RULES {
        let row = format!("| {rule} |");
        assert!(text.contains(&row), "{row}");
    }
    assert!(!text.contains(&format!("| {} |", RULES.end() + 1)));
}
