//! Checks that every safety rule has a test on the lab's machines that names it, and is in the gate.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use zvolt_support::folders::workspace;

use super::gate;

/// The rules in the table of docs/architecture.md.
const RULES: std::ops::RangeInclusive<u32> = 1..=17;

/// Finds the numbers of the rules that the tests in a file name: `fn rule_04_…`.
fn find_rules(path: &Path, found: &mut BTreeSet<u32>) {
    let text = fs::read_to_string(path).unwrap();
    found.extend(text.split("fn rule_").skip(1).filter_map(|rest| {
        let (number, _) = rest.split_once('_')?;
        number.parse::<u32>().ok()
    }));
}

#[test]
fn every_rule_has_a_test_in_the_gate() {
    let mut found = BTreeSet::new();
    assert!(gate::VM.contains(&"nvmet::"));
    find_rules(&workspace().join("tests/vm/kernel/nvmet.rs"), &mut found);
    found.extend(RULES.filter(|rule| {
        gate::VM
            .iter()
            .any(|name| name.contains(&format!("rule_{rule:02}_")))
    }));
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
