//! A macro for enums that are serialized as strings in the API.

/// Defines a string enum for values that a user or the controller sets. Parsing rejects unknown
/// values.
macro_rules! choice {
    ($(#[$doc:meta])* $t:ident, $kind:literal, $description:literal {
        $($(#[$meta:meta])+ $variant:ident = $word:literal,)+
    }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub enum $t {
            $($(#[$meta])+ $variant,)+
        }

        impl $t {
            /// All variants, in declaration order.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// Returns the string that represents this value in the API.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                }
            }
        }

        impl std::fmt::Display for $t {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl std::str::FromStr for $t {
            type Err = config::InvalidInput;
            fn from_str(s: &str) -> Result<Self, config::InvalidInput> {
                match s {
                    $($word => Ok(Self::$variant),)+
                    _ => Err(config::InvalidInput::new(
                        $kind,
                        s,
                        format!("must be one of {}", [$($word),+].join(", ")),
                    )),
                }
            }
        }

        crate::values::string_type::text_type!($t, {
            "type": "string",
            "enum": [$($word),+],
            "description": $description,
        });
    };
}
pub(crate) use choice;
