//! Commands, locks and random numbers on the machine that runs the lab.

pub(crate) mod lock;
pub(crate) mod random;
pub(crate) mod run;
pub(crate) mod seeded_rng;
