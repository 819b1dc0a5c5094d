use rand::rngs::ChaCha8Rng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const LEVELS: [AccessLevel; 3] = [AccessLevel::Open, AccessLevel::Closed, AccessLevel::Tls];

/// A closed host with the member `a`, which is admitted to a volume.
fn facts() -> Facts {
    Facts {
        mode: AccessLevel::Closed,
        serves_keys: true,
        highest: AccessLevel::Tls,
        members: Some([("a".into(), "first".into())].into()),
        exported: ["a".into()].into(),
        admitted: Some(["a".into()].into()),
        ..Facts::default()
    }
}

fn plan(record: &AccessRecord, facts: &Facts) -> AccessRecord {
    let next = record.plan(facts, &Secret::generate().unwrap());
    let again = next.plan(facts, &Secret::generate().unwrap());
    assert_eq!(again, next, "one plan does all the work");
    next
}

fn switch(record: &AccessRecord, facts: &Facts, login: &Login) -> AccessRecord {
    let switched = [("a".into(), login.host_nqn("a"))].into();
    plan(
        record,
        &Facts {
            switched,
            ..facts.clone()
        },
    )
}

#[test]
fn closed_only_nodes_that_were_admitted_before_keep_their_names_until_they_switch() {
    let mut facts = facts();
    facts.exported.insert("new".into());
    let closing = plan(&AccessRecord::default(), &facts);
    let key = closing.login_for("a", "first").unwrap();
    assert_eq!(closing.logins_of("a"), [Login::Open, key.clone()]);
    assert!(matches!(closing.logins_of("new")[..], [Login::Chap(_)]));
    assert_eq!(closing.logins_of("stranger"), []);
    assert_eq!(switch(&closing, &facts, &Login::Open), closing);
    let closed = switch(&closing, &facts, &key);
    assert_eq!((closed.logins_of("a"), closed.revocations), (vec![key], 1));
}

#[test]
fn closed_a_removed_node_loses_its_key_after_its_last_admission() {
    let mut facts = facts();
    let record = plan(&AccessRecord::default(), &facts);
    let key = record.login_for("a", "first").unwrap();
    let record = switch(&record, &facts, &key);
    facts.members = Some(BTreeMap::new());
    assert_eq!(plan(&record, &facts), record, "it may have data to write");
    facts.admitted = None;
    assert_eq!(plan(&record, &facts), record);
    facts.admitted = Some(BTreeSet::new());
    assert!(!plan(&record, &facts).logins_of("a").contains(&key));
    facts.members = None;
    assert_eq!(plan(&record, &facts), record, "the members are not known");
    facts.members = Some([("a".into(), "second".into())].into());
    assert_eq!(record.login_for("a", "second"), None);
    let record = plan(&record, &facts);
    assert!(!record.logins_of("a").contains(&key));
    assert_eq!(record.login_for("a", "first"), None);
}

#[test]
fn closed_the_login_that_an_admitted_node_uses_survives_any_sequence_of_changes() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let (mut facts, mut record, mut used) = (facts(), AccessRecord::default(), Login::Open);
    for step in 0..2000 {
        let level = *LEVELS.choose(&mut random).unwrap();
        match random.random_range(0..8) {
            0 => facts.mode = level,
            1 => facts.highest = level,
            2 => facts.rotation = step.to_string(),
            3 => facts.members = Some([("a".into(), step.to_string())].into()),
            4 => facts.members = random.random_bool(0.5).then(BTreeMap::new),
            // After a boot, nothing is exported yet.
            5 => facts.exported = BTreeSet::from_iter(random.random_bool(0.5).then(|| "a".into())),
            6 => drop(facts.hellos.insert(
                "a".into(),
                Hello {
                    highest: level,
                    addresses: BTreeSet::new(),
                },
            )),
            _ => {
                if let Some(login) = facts.member("a").and_then(|id| record.login_for("a", id)) {
                    record = switch(&record, &facts, &login);
                    assert_eq!(record.logins_of("a"), std::slice::from_ref(&login));
                    used = login;
                }
            }
        }
        record = plan(&record, &facts);
        assert!(
            record.logins_of("a").contains(&used),
            "step {step}: {record:?}"
        );
    }
}

#[test]
fn closed_a_record_that_cannot_be_stored_is_not_opened() {
    let closed = plan(&AccessRecord::default(), &facts());
    let opening = Facts {
        mode: AccessLevel::Open,
        ..facts()
    };
    assert_eq!(closed.closed_as_needed(&opening), closed);
}

#[test]
fn closed_attached_volumes_keep_their_keys_through_a_rotation_and_a_new_guid() {
    let before = plan(&AccessRecord::default(), &facts());
    let after = plan(
        &before,
        &Facts {
            guid: 7,
            rotation: "next".into(),
            ..facts()
        },
    );
    assert_eq!(after.former[&0], before);
    let [old, new] = ["", "next"].map(pool_secret_name);
    assert_eq!(after.secrets[&old], before.secrets[&old]);
    assert_ne!(after.secrets[&new], before.secrets[&old]);
}

#[test]
fn rule_14_a_node_that_may_skip_flushes_stays_recorded_until_it_is_removed_and_fenced() {
    let old = r#"{"isClosed":true,"secrets":{},"nodes":{},"revocations":0,"revocationsEnforced":0,"guid":null,"former":{}}"#;
    let old: AccessRecord = serde_json::from_str(old).unwrap();
    let mut facts = facts();
    facts.skipping.insert("a".into());
    let record = plan(&old, &facts);
    facts.skipping.clear();
    let is_recorded = |facts: &Facts| {
        record
            .plan(facts, &Secret::generate().unwrap())
            .skipping
            .contains("a")
    };
    assert!(is_recorded(&facts) && is_recorded(&Facts::default()));
    facts.members = Some(BTreeMap::new());
    assert!(is_recorded(&facts));
    facts.admitted = Some(BTreeSet::new());
    assert!(!is_recorded(&facts));
}
