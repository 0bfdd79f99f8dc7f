//! Update stages, and the stage that a node requests.

use std::fmt;
use std::str::FromStr;

use config::InvalidInput;

use crate::values::string_type::text_type;

/// Update stage of a node. The stage determines how long the node waits after an update is
/// published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum UpdateStage {
    /// The `fast` stage, whose nodes install updates immediately by default.
    Fast,
    /// The `slow` stage, whose nodes install an update two weeks after its publication by default.
    Slow,
    /// The `stable` stage, whose nodes install an update six weeks after its publication by
    /// default.
    Stable,
}

impl UpdateStage {
    /// All update stages, from fastest to slowest.
    pub const ALL: [Self; 3] = [Self::Fast, Self::Slow, Self::Stable];

    /// Returns the name of the stage: `fast`, `slow` or `stable`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Fast => "fast",
            Self::Slow => "slow",
            Self::Stable => "stable",
        }
    }
}

impl fmt::Display for UpdateStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for UpdateStage {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        Self::ALL
            .into_iter()
            .find(|stage| stage.as_str() == s)
            .ok_or_else(|| InvalidInput::new("stage", s, "must be fast, slow or stable"))
    }
}

text_type!(UpdateStage, {
    "type": "string",
    "enum": ["fast", "slow", "stable"],
    "description": "Update stage. The stage determines how long a node waits before installing a \
        newly published update.",
});

/// Update stage that the label or the group of a node requests: `fast`, `slow`, `stable` or `auto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum NodePolicy {
    /// The node requests a specific update stage: `fast`, `slow` or `stable`.
    Stage(UpdateStage),
    /// The controller assigns a stage once, and the node keeps that stage.
    #[default]
    Auto,
}

impl fmt::Display for NodePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stage(stage) => stage.fmt(f),
            Self::Auto => f.pad("auto"),
        }
    }
}

impl FromStr for NodePolicy {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        match (s, s.parse()) {
            ("auto", _) => Ok(Self::Auto),
            (_, Ok(stage)) => Ok(Self::Stage(stage)),
            _ => Err(InvalidInput::new(
                "stage",
                s,
                "must be fast, slow, stable or auto",
            )),
        }
    }
}

text_type!(NodePolicy, {
    "type": "string",
    "enum": ["fast", "slow", "stable", "auto"],
    "description": "Requested stage. With auto, the controller assigns a stage.",
});
