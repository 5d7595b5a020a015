//! The text of `busbar --help`, which lists the commands under headings. Clap has headings only for flags.

use clap::{Command, builder::StyledStr};

/// Each heading, with its commands in the order in which they are shown.
const SECTIONS: [(&str, &[&str]); 6] = [
    ("Getting started", &["dev", "demo", "context", "completions"]),
    ("Records", &["pub", "sub", "key", "request", "reply", "push", "shadow", "lock", "erase"]),
    ("Topics, groups and policies", &["topic", "group", "dlq", "transaction", "policy", "apply", "export"]),
    ("Monitoring", &["top", "why", "clients", "health", "debug"]),
    ("Security", &["user", "acl", "cert", "whoami"]),
    ("Nodes and recovery", &["serve", "check-config", "cluster", "node", "restore", "log", "data-dir"]),
];

/// Replaces the list of commands in the help of `root`.
pub(crate) fn with_headings(root: Command) -> Command {
    let style = *root.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in SECTIONS {
        let list = list(&root, names).ansi().to_string();
        template += &format!("{style}{heading}:{style:#}\n{}\n\n", list.trim_end());
    }
    template += &format!("{style}Options:{style:#}\n{{options}}\n\n`busbar help COMMAND` describes a command.");
    root.help_template(template)
}

/// Lets clap lay out some of the commands of `root`, so that their descriptions wrap at the terminal's width.
fn list(root: &Command, names: &[&'static str]) -> StyledStr {
    let mut section = Command::new("busbar").disable_help_subcommand(true).help_template("{subcommands}");
    for name in names {
        let Some(command) = root.find_subcommand(name) else { continue };
        let mut about = command.get_about().map(ToString::to_string).unwrap_or_default();
        for alias in command.get_visible_aliases() {
            about += &format!(" [alias: {alias}]");
        }
        section = section.subcommand(Command::new(*name).about(about));
    }
    section.render_help()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn each_command_is_under_one_heading() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed = SECTIONS.map(|(_, names)| names).concat();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);

        let help = with_headings(Cli::command()).render_long_help().to_string();
        for name in commands {
            assert_eq!(help.matches(&format!("\n  {name} ")).count(), 1, "{name} in {help}");
        }
    }
}
