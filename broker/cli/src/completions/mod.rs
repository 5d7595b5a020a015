//! `busbar completions SHELL`: prints a completion script, generated from the arguments that the program parses.
//!
//! Names are not in the script. At each Tab, it calls `busbar completions SHELL -- WORDS..` for them, and completes
//! commands and flags if there are none.

mod names;

use std::process::ExitCode;

use clap_complete::Shell;

use crate::output;

/// The start of the function that the generated scripts of bash and zsh register.
const ENTRY: &str = "_busbar() {";

/// Bash also splits `COMP_WORDS` at `:` and `=`, which would take an address apart, so the line is split here.
const BASH: &str = r#"_busbar() {
    local line=${COMP_LINE:0:COMP_POINT} words name
    read -a words <<< "$line"
    [[ $line == *[![:space:]] || $line == *'\ ' ]] || words+=("")
    COMPREPLY=()
    while IFS= read -r name; do
        printf -v name %q "$name"
        COMPREPLY+=("$name")
    done < <("${1/#\~/$HOME}" completions bash -- "${words[@]}" 2>/dev/null)
    [[ ${#COMPREPLY[@]} -gt 0 ]] || _busbar_arguments "$@"
}

_busbar_arguments() {"#;

const ZSH: &str = r#"_busbar() {
    local -a names
    names=(${(f)"$(${~words[1]} completions zsh -- "${(@Q)words[1,CURRENT-1]}" "${(Q)PREFIX}" 2>/dev/null)"})
    if (( $#names )); then
        compset -P '--[^=]#='
        compadd -a names
    else
        _busbar_arguments "$@"
    fi
}

_busbar_arguments() {"#;

const FISH: &str = r#"
function __fish_busbar_find_names
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    set -g __fish_busbar_names ($words[1] completions fish -- $words "$current" 2>/dev/null)
    set -q __fish_busbar_names[1]
end
complete -c busbar -n __fish_busbar_find_names -f -a '$__fish_busbar_names'
complete -c busbar -n __fish_busbar_find_names -l topic -l group -l context -x -a '$__fish_busbar_names'
"#;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The shell; bash, zsh and fish also complete the names of topics, groups and contexts
    shell: Shell,
    /// A command line up to the cursor: print the names that complete its last word, instead of the script
    #[arg(last = true, hide = true)]
    words: Vec<String>,
}

pub(crate) fn run(args: &Args, mut command: clap::Command) -> anyhow::Result<ExitCode> {
    if !args.words.is_empty() {
        return crate::block_on(names::print(args.shell, command, &args.words));
    }

    // The generator panics on a write error, such as a closed pipe, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "busbar", &mut script);
    let script = String::from_utf8(script)?;
    let script = match args.shell {
        Shell::Bash => script.replacen(ENTRY, BASH, 1),
        Shell::Zsh => script.replacen(ENTRY, ZSH, 1),
        Shell::Fish => script + FISH,
        _ => script,
    };
    output::line(script.trim_end())?;
    Ok(ExitCode::SUCCESS)
}
