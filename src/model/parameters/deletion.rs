//! The parameters that say what the deletion of a volume keeps.

use super::reader::Reader;
use super::replica::parse_time;
use super::table::{KEEP_DELETED, KEEP_DELETED_KEY, RECLAIM_POLICY};
use crate::model::values::{any_case, parse_truth};
use crate::model::volume::{DeletionPolicy, Tuning};

const LONGEST_SECONDS: u64 = 9999 * 86_400;
/// What any time of zero is parsed into.
const NO_TIME: &str = "0d";

/// Reads the policy, and puts its times into `tuning`.
pub(super) fn read(given: &mut Reader<'_>, tuning: &mut Tuning) -> DeletionPolicy {
    let parse_policy = any_case(|text| match text {
        "delete" => Some(DeletionPolicy::Delete),
        "retain" => Some(DeletionPolicy::Retain),
        _ => None,
    });
    let policy = given
        .parse(RECLAIM_POLICY, parse_policy)
        .unwrap_or_default();
    let [of_data, of_key] = [KEEP_DELETED, KEEP_DELETED_KEY].map(|key| {
        let time = given.parse(key, parse_time_or_off).filter(|time| time != NO_TIME)?;
        if policy == DeletionPolicy::Retain {
            given.refuse(key, "sets a limit, but the parameter reclaimPolicy: Retain keeps all for good: remove one of them");
        }
        Some(time)
    });
    if of_data.is_none() && of_key.is_none() {
        return policy;
    }
    tuning.keep_deleted = of_data.unwrap_or(NO_TIME.to_owned());
    tuning.keep_deleted_key = of_key.unwrap_or_default();
    DeletionPolicy::Trash
}

fn parse_time_or_off(text: &str) -> Option<String> {
    match text == "0" || text.eq_ignore_ascii_case("none") || parse_truth(text) == Some(false) {
        true => Some(NO_TIME.to_owned()),
        false => parse_time(text, 0..=LONGEST_SECONDS),
    }
}

#[cfg(test)]
mod tests {
    use crate::model::parameters::Parameters;

    fn read(pairs: &[(&str, &str)]) -> Result<String, String> {
        let all = pairs.iter().chain(&[("pool", "tank")]);
        let map = all
            .map(|&(key, value)| (key.into(), value.into()))
            .collect();
        let Parameters {
            deletion_policy,
            tuning,
            ..
        } = Parameters::parse(&map).map_err(|faults| faults.to_string())?;
        Ok(format!(
            "{deletion_policy:?},{},{}",
            tuning.keep_deleted, tuning.keep_deleted_key
        ))
    }

    #[test]
    fn either_time_asks_for_the_policy_trash_which_older_agents_refuse() {
        assert_eq!(read(&[("keepDeleted", "1 Week")]).unwrap(), "Trash,7d,");
        assert_eq!(read(&[("keepDeletedKey", "36h")]).unwrap(), "Trash,0d,36h");
        for off in ["off", "None", "0", "0s", "false"] {
            assert_eq!(read(&[("keepDeleted", off)]).unwrap(), "Delete,,");
        }
        for bad in ["7", "true", "-1d", "10000d", "1y"] {
            assert!(
                read(&[("keepDeleted", bad)]).unwrap_err().contains("7d"),
                "{bad}"
            );
        }
        let both = read(&[("keepDeleted", "7d"), ("reclaimPolicy", "Retain")]);
        assert!(both.unwrap_err().contains("remove one"));
    }
}
