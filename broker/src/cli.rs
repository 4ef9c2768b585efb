//! Command line of the program. `start` and `config` need the node, and are here. The crate `hermod-cli` has all other
//! commands.

mod command;
mod config;
mod help;
pub mod start;

pub use command::{Extensions, run};
pub use config::{ConfigArgs, run_config};
pub use hermod_cli::*;

/// Runs `hermod import`.
///
/// # Errors
/// Fails if the file can't be read or imported, or if the new file can't be written.
pub fn run_import(args: &ImportArgs) -> Result<(), CliError> {
    import(args, config::check_files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{CommandFactory, Parser, Subcommand};

    #[derive(Debug, Parser)]
    #[command(name = "hermod")]
    struct Program {
        #[command(subcommand)]
        command: Command,
    }

    #[derive(Debug, Subcommand)]
    enum Command {
        Recover(RecoverArgs),
        Archive(ArchiveArgs),
        Balancer(BalancerArgs),
        Config(ConfigArgs),
        User(UserArgs),
        Pub(Box<PubArgs>),
        Sub(Box<SubArgs>),
        Trace(TraceArgs),
    }

    fn accepts(line: &str) -> bool {
        Program::try_parse_from(line.split(' ')).is_ok()
    }

    #[test]
    fn each_command_in_the_remedy_for_a_condition_is_complete() {
        let marked = management::Condition::ALL.iter().flat_map(|it| it.row().remedy.split('`').skip(1).step_by(2));
        let lines: Vec<_> = marked.filter(|text| text.starts_with("hermod ")).collect();
        assert!(!lines.is_empty());
        for line in lines {
            command::Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn arguments_do_not_contradict_each_other() {
        Program::command().debug_assert();
    }

    #[test]
    fn the_configuration_may_stand_behind_a_command_or_its_action() {
        for line in ["hermod archive -c a.yml export 1.1", "hermod archive export 1.1 -c a.yml -D a=b --api h:1"] {
            assert!(accepts(line), "{line}");
        }
    }

    #[test]
    fn a_trace_needs_a_client_or_a_topic() {
        assert!(accepts("hermod trace --topic a") && accepts("hermod trace --client a --topic b"));
        let error = Program::try_parse_from(["hermod", "trace"]).unwrap_err().to_string();
        assert!(error.contains("--client") && error.contains("--topic"), "{error}");
    }

    #[test]
    fn flags_are_those_of_mosquitto() {
        for line in [
            "hermod pub -h 127.0.0.1 -p 1883 -t a -m b -q 2 -r -i me -u ann -P secret -V mqttv311 -k 5 -c -x 10",
            "hermod pub -t a -l -V 5 --will-topic w --will-payload gone --will-qos 1 --will-retain",
            "hermod pub -t a -n -r",
            "hermod sub -t a -t b -v -C 2 -W 3 -q 1 -R -T a/b -U c -d",
            "hermod sub -t a -F json -N",
            "hermod config print -c a.yml -Da=b -D c=d",
            "hermod config check --conf a.yml",
            "hermod balancer schema",
            "hermod balancer test --seeds 5 --beside none ./policy.py -v",
            "hermod user add --file users ann",
            "hermod user add --file users --random --password-file key ann",
            "hermod user passwd --file users --generate ann",
            "hermod user add ann",
            "hermod user add ann --publish a/# --publish b --subscribe c --api h:1",
            "hermod user rules ann --reset",
            "hermod user import users",
        ] {
            assert!(accepts(line), "{line}");
        }
        for line in [
            "hermod pub -t a",
            "hermod pub -t a -m b -l",
            "hermod pub -t a -m b -q 3",
            "hermod pub -t a -m b -P secret",
            "hermod pub -t a -m b -c",
            "hermod sub -v",
            "hermod sub -t a -C 0",
            "hermod config print -D nothing",
            "hermod user rules ann --reset --publish a",
            "hermod user add --file users ann secret",
            "hermod user add --file users --generate --password-file key ann",
        ] {
            assert!(!accepts(line), "{line}");
        }
    }
}
