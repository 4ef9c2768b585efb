//! Version of this build, for the node and for the command line.

/// Version of the program, with the Git commit if that is known: `0.1.0+1a2b3c4d5e`.
pub const VERSION: &str = env!("HERMOD_VERSION");
/// Git commit of the source code; empty if it is not known.
pub const COMMIT: &str = env!("HERMOD_COMMIT");
