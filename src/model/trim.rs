//! How often nodes trim the filesystem of a volume.

use std::collections::HashMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::parameters::parse_trim_interval;
use super::volume::copies::parse_interval;
use super::volume::{Tuning, VolumeType};

/// The key of the interval in a publish context.
pub(super) const CONTEXT_KEY: &str = "trimInterval";
/// What a new volume gets if its class says nothing.
pub const DEFAULT: &str = "1d";
pub(super) const OFF: &str = "off";

/// The tuning of a new volume. The default of `trimInterval` is stored, which tells it from those of earlier releases. A raw volume gets
/// it too, since it may be mounted later.
pub fn with_default(tuning: &Tuning, volume_type: VolumeType) -> Tuning {
    let mut tuning = tuning.clone();
    if volume_type == VolumeType::Block && tuning.trim_interval.is_empty() {
        DEFAULT.clone_into(&mut tuning.trim_interval);
    }
    tuning
}

/// The time between two trims in the background.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrimInterval {
    /// The volume is trimmed only on request.
    #[default]
    Off,
    /// So many seconds.
    Seconds(u64),
}

impl TrimInterval {
    /// Parses a value of the parameter `trimInterval`.
    pub fn parse(text: &str) -> Option<Self> {
        let time = parse_interval(&parse_trim_interval(text)?);
        Some(time.map_or(Self::Off, |time| Self::Seconds(time.as_secs())))
    }

    /// The interval in a publish context. An entry that cannot be read sets none, because no pod should fail to start for it.
    pub fn in_context(context: &HashMap<String, String>) -> Option<Self> {
        Self::parse(context.get(CONTEXT_KEY)?)
    }
}

impl fmt::Display for TrimInterval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str(OFF),
            Self::Seconds(seconds) => write!(f, "{seconds}s"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trim_interval_is_read_as_people_type_it() {
        for (text, expected) in [
            ("1 Week", "604800s"),
            ("90d", "7776000s"),
            ("never", OFF),
            ("False", OFF),
            ("0", OFF),
        ] {
            let interval = TrimInterval::parse(text).unwrap();
            assert_eq!(interval.to_string(), expected);
            assert_eq!(TrimInterval::parse(expected), Some(interval));
        }
        for text in ["", "5", "1s", "91d", "-1h"] {
            assert_eq!(TrimInterval::parse(text), None, "{text}");
        }
    }
}
