//! Generates the reference of all commands, with their options and environment variables.

use clap::{Arg, Command};

use super::{code, format_table};

/// The server commands. They share most of their options, so one table covers all four.
const SERVER_COMMANDS: [&str; 4] = ["standalone", "controller", "agent", "node"];

/// The table row for an option, without the column that lists the commands that accept it.
#[derive(PartialEq)]
struct Row([String; 4]);

impl Row {
    fn of(arg: &Arg) -> Self {
        let default = match arg.is_hide_default_value_set() {
            true => Vec::new(),
            false => arg.get_default_values().to_vec(),
        };
        let default: Vec<_> = default
            .iter()
            .map(|value| value.to_string_lossy())
            .collect();
        let variable = arg.get_env().unwrap_or_default().to_string_lossy();
        let help = arg
            .get_help()
            .unwrap_or_else(|| panic!("{arg} has no help"));
        Self([
            code(&syntax(arg)),
            code(&variable),
            code(&default.join(",")),
            help.to_string(),
        ])
    }
}

pub(super) fn sections() -> String {
    let root = crate::cli::command();
    let mut text = String::from("## All commands\n\n");
    text.push_str(&options_table(&root));
    text.push_str("\n## zvolt standalone, controller, agent and node\n\n");
    text.push_str(&server_options_table(&root));
    for command in root.get_subcommands() {
        if !SERVER_COMMANDS.contains(&command.get_name()) {
            add_section(&mut text, "zvolt", command);
        }
    }
    let plugin = crate::cli::kubectl::command().name("zvolt");
    add_section(&mut text, "kubectl", &plugin);
    text
}

fn add_section(text: &mut String, parent: &str, command: &Command) {
    if command.is_hide_set() {
        return;
    }
    let name = format!("{parent} {}", command.get_name());
    let about = command.get_about().map(ToString::to_string);
    text.push_str(&format!("\n## {name}\n\n{}.\n", about.unwrap_or_default()));
    if command.get_arguments().next().is_some() {
        text.push_str(&format!("\n{}", options_table(command)));
    }
    for command in command.get_subcommands() {
        add_section(text, &name, command);
    }
}

fn options_table(command: &Command) -> String {
    let args = command.get_arguments().filter(|arg| !arg.is_hide_set());
    let rows = args.map(|arg| Row::of(arg).0);
    format_table(["option", "variable", "default", "meaning"], rows)
}

fn server_options_table(root: &Command) -> String {
    let mut rows: Vec<(Row, Vec<&str>)> = Vec::new();
    for name in SERVER_COMMANDS {
        let command = root.find_subcommand(name).unwrap();
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let row = Row::of(arg);
            match rows.iter_mut().find(|(other, _)| *other == row) {
                Some((_, commands)) => commands.push(name),
                None => rows.push((row, vec![name])),
            }
        }
    }
    let rows = rows.into_iter().map(|(Row(cells), commands)| {
        let [option, variable, default, meaning] = cells;
        let commands = match commands.len() == SERVER_COMMANDS.len() {
            true => "all".to_owned(),
            false => commands.join(", "),
        };
        [option, commands, variable, default, meaning]
    });
    format_table(["option", "of", "variable", "default", "meaning"], rows)
}

/// How an option or argument is typed: `-o, --output table|json`.
fn syntax(arg: &Arg) -> String {
    let possible: Vec<_> = arg.get_possible_values();
    let possible: Vec<_> = possible.iter().map(|value| value.get_name()).collect();
    let names = arg.get_value_names().unwrap_or_default();
    let names: Vec<_> = names.iter().map(|name| name.as_str()).collect();
    let value = match possible.is_empty() {
        true => names.join(" "),
        false => possible.join("|"),
    };
    let long = arg.get_long().map(|long| format!("--{long}"));
    let short = arg.get_short().map(|short| format!("-{short}"));
    let mut words: Vec<String> = short.into_iter().chain(long).collect();
    if words.is_empty() {
        return value;
    }
    let option = words.join(", ");
    words = vec![option];
    words.extend(arg.get_action().takes_values().then_some(value));
    words.join(" ")
}
