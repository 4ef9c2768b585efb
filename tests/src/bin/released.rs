//! Adds a release to `tests/released`: the data of a stopped node, of a killed node and of a cluster, and the list of
//! commands, configuration keys and other names that users rely on.

use clap::Parser;
use hermod_tests::{hermod, released};
use std::io;
use std::path::PathBuf;

/// Lets the program of a release store one item of each kind, and packs its data directories.
#[derive(Parser)]
struct Arguments {
    /// Name of the release, such as 0.1.0.
    name: String,
    /// Program of that release. Default: the program of the latest build.
    #[arg(long)]
    program: Option<PathBuf>,
    /// Folder to which the files are written.
    #[arg(long, default_value_os_t = released::folder())]
    folder: PathBuf,
}

fn main() -> io::Result<()> {
    let Arguments { name, program, folder } = Arguments::parse();
    let program = program.map_or_else(hermod, std::path::absolute)?;
    released::add(&name, &program, &folder)?;
    released::add_clusters(&name, &program, &folder)?;
    println!("the files of release {name} are in {}", folder.display());
    Ok(())
}
