//! Arguments that select the configuration of a node.

use clap::Args;
use node_config::{Inputs, Loaded, Refused};
use std::path::PathBuf;

/// Sources of the configuration of a node.
#[derive(Args, Clone, Debug)]
pub struct ConfigSource {
    /// Node configuration file (YAML); conf/node.yml describes every key. Default: no file
    #[arg(short = 'c', long, alias = "conf", value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,

    /// Set a configuration key, such as log.level=debug or MaxTopicLevels=16. Overrides the file and the environment.
    /// Can be repeated
    #[arg(short = 'D', long = "define", value_name = "NAME=VALUE", value_parser = definition, global = true)]
    pub define: Vec<(String, String)>,
}

impl ConfigSource {
    /// Reads the configuration file, the environment variables and the values of `--define`.
    ///
    /// # Errors
    /// Fails with a list of all mistakes.
    pub fn load(&self) -> Result<Loaded, Refused> {
        node_config::load(&self.inputs())
    }

    /// Returns these arguments together with the environment of the process.
    #[must_use]
    pub fn inputs(&self) -> Inputs {
        Inputs::of_process(self.config.clone(), self.define.clone())
    }
}

fn definition(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.trim().is_empty() => Ok((name.trim().to_owned(), value.to_owned())),
        _ => Err("must be NAME=VALUE, such as mqttServiceConfig.server.tcpListener.port=1884".to_owned()),
    }
}
