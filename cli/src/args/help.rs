//! Adapts the shared flags to each command, and adds examples and tips to the help.

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, Command};
use windlass_common::exit;

use super::is_listed;

/// The commands, as the main help groups them.
const GROUPS: [(&str, &str); 6] = [
    ("Training", "train join flower plan identities"),
    ("Comparing", "compare report bench reproduce"),
    ("Managing runs", "dashboard top watch checkpoint drain"),
    ("Using built-in models", "eval predict recommend"),
    ("Federated studies", "describe serve invite sites revoke site"),
    ("Shell", "completions"),
];

/// The flags that `-h` shows for a command with the training flags. `--help` shows all of them.
const SHORT_HELP: [(&str, &str); 7] = [
    (
        "train",
        "model data label-column mode workers servers epochs batch-size lr optimizer clients partition rounds resume run-dir target dashboard hosts",
    ),
    ("join", "host coordinator identity model data mode workers servers epochs batch-size lr"),
    (
        "compare",
        "modes metric metric-pattern target vary seeds out model data workers epochs lr partition hosts",
    ),
    (
        "serve",
        "run metric address sites rounds init-from model data label-column classes quorum round-deadline upstream dashboard",
    ),
    ("flower", "run-config clients fraction mode workers resume run-dir dashboard"),
    ("plan", "out table model data mode workers servers epochs batch-size lr"),
    ("machine", "model mode workers batch-size push-codec pull-codec plan"),
];

/// The examples that end the help of each command.
const EXAMPLES: [(&str, &str); 22] = [
    (
        "train",
        "windlass train --model cnn --epochs 2
         windlass train --data wine.csv --epochs 50
         windlass train --mode fedavg --clients 100 --partition shards:2
         windlass train --mode async --hosts vm0,vm1,vm2 -- python train.py
         windlass train --resume runs/2nn-sync-1 --epochs 16",
    ),
    (
        "join",
        "srun windlass join runs/digits --model cnn
         srun windlass join runs/mine -- python train.py
         mpirun --bind-to none windlass join runs/digits --mode async
         WINDLASS_RANK=0 windlass join runs/digits --workers 2",
    ),
    ("describe", "windlass describe --out first.safetensors -- python train.py"),
    (
        "serve",
        "windlass serve study --init-from first.safetensors --address fl.example.org:7171 --sites 3 --rounds 30
         windlass serve study --model mlp:4-16-3 --data sample.csv --address fl.example.org:7171 --sites 3 --rounds 30
         windlass serve study --run fedadam --optimizer adam --lr 0.01
         windlass serve north --upstream north.invite --address north.example.org:7171 --sites 2
         windlass serve study",
    ),
    (
        "invite",
        "windlass invite study oslo lund turku
         windlass invite study north --combiner
         windlass invite study board --viewer",
    ),
    ("sites", "windlass sites study"),
    ("revoke", "windlass revoke study lund"),
    (
        "site",
        "windlass site oslo.invite -- python train.py
         windlass site oslo.invite --data clinic.csv
         windlass site oslo.invite --check",
    ),
    (
        "compare",
        "windlass compare --modes sync,async,fedavg --epochs 2 --target 0.95
         windlass compare --lr auto --seeds 3 --partition shards:2
         windlass compare --vary workers=1,2,4,8 --step-time exp:20ms --epochs 0.5
         windlass compare --workers 4 -- python -m windlass train.py --output {run}",
    ),
    (
        "report",
        "windlass report runs/2nn-sync-1 runs/2nn-async-1 --target 0.95 --out runs/report
         windlass report runs/scaling --vary workers --out runs/report",
    ),
    (
        "flower",
        "windlass flower my-app
         windlass flower my-app --clients 20 --run-config num-server-rounds=5",
    ),
    (
        "reproduce",
        "windlass reproduce mcmahan --table 1 --cell C=0.1,B=10,partition=iid
         windlass reproduce mcmahan --table 1 --cell B=10 --seeds 3",
    ),
    (
        "plan",
        "windlass plan --model cnn --servers 4 --out plan.toml
         windlass plan --table -- python train.py",
    ),
    ("eval", "windlass eval runs/2nn-sync-1 --by-class"),
    ("recommend", "windlass recommend runs/mf-20-sync-1 --user 42 --top 5"),
    (
        "identities",
        "windlass identities --out ids --servers 1 --workers 1
         windlass plan --servers 1 --workers 1 --out plan.toml
         windlass-ps --identity ids/server-0.pem --plan plan.toml &
         windlass-worker --identity ids/worker-0.pem --coordinator 127.0.0.1:7171",
    ),
    (
        "checkpoint",
        "windlass checkpoint now runs/2nn-sync-1
         windlass checkpoint list runs/2nn-sync-1
         windlass checkpoint export runs/2nn-sync-1 --to model.safetensors",
    ),
    (
        "drain",
        "windlass drain 1 runs/2nn-sync-1
         windlass drain 2 host0:7171 --identity ids/observer.pem",
    ),
    (
        "top",
        "windlass top runs/2nn-sync-1
         windlass top host0:7171 --identity ids/observer.pem --once --json",
    ),
    (
        "dashboard",
        "windlass dashboard
         windlass dashboard runs/2nn-sync-1 --trace steps.json
         WINDLASS_TOKEN=secret windlass dashboard --listen 0.0.0.0:7272",
    ),
    (
        "machine",
        "windlass bench machine --model 2nn --mode async --workers 2
         windlass bench machine --plan runs/2nn-async-1/plan.toml",
    ),
    (
        "completions",
        "source <(windlass completions bash)
         windlass completions fish > ~/.config/fish/completions/windlass.fish",
    ),
];

/// Flags of other training tools, and what to use instead.
const TIPS: [(&[&str], &str); 5] = [
    (&["--epoch", "--num-epochs", "--max-epochs"], "use '--epochs'"),
    (&["--bs"], "use '--batch-size'"),
    (&["--nproc-per-node"], "use '--workers', or '--nproc-per-worker' for DDP or FSDP2 within a worker"),
    (&["--momentum"], "set the momentum on the optimizer: '--optimizer momentum:mu=0.9'"),
    (&["--output", "--output-dir", "--out-dir"], "use '--run-dir'"),
];

/// The entry of a table for a command.
fn entry(table: &[(&str, &'static str)], command: &Command) -> Option<&'static str> {
    table.iter().find(|(name, _)| *name == command.get_name()).map(|(_, text)| *text)
}

/// Completes the help of the whole command line.
pub(super) fn complete(main: Command) -> Command {
    let (heading, literal) = (main.get_styles().get_header(), main.get_styles().get_literal());
    let mut groups = String::new();
    for (title, names) in GROUPS {
        groups += &format!("{heading}{title}:{heading:#}\n");
        for name in names.split(' ') {
            let about = main.find_subcommand(name).and_then(Command::get_about).expect("it is documented");
            groups += &format!("  {literal}{name:<13}{literal:#}{about}\n");
        }
        groups += "\n";
    }
    let options = format!("{heading}Options:{heading:#}");
    let more = "Run `windlass help COMMAND` for the details of a command.";
    // clap cannot group subcommands.
    customize(main)
        .help_template(format!(
            "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}{options}\n{{options}}{{after-help}}"
        ))
        .after_help(format!("{more}\n\n{}", exit::HELP))
        .after_long_help(None)
}

/// Completes the help of a command and of all its subcommands. `--help` summarizes each flag, and
/// `windlass help COMMAND` adds the details.
fn customize(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let help = Arg::new("help").short('h').long("help").action(ArgAction::HelpShort).help_heading(None);
    let help = match entry(&SHORT_HELP, &command) {
        Some(_) => help.help("List the main flags (-h) or all (--help)"),
        None => help.help("Print help"),
    };
    let command = command.mut_subcommands(customize).mut_args(|flag| adapt(&name, flag));
    let command = command.disable_help_flag(true).arg(help);
    let path = if name == "machine" { "bench machine" } else { &name };
    let Some(examples) = entry(&EXAMPLES, &command) else { return command.after_long_help(exit::HELP) };
    let examples =
        examples.lines().fold("Examples:".to_owned(), |text, line| format!("{text}\n  {}", line.trim()));
    command
        .after_help(format!("Run `windlass help {path}` for details.\n\n{examples}"))
        .after_long_help(format!("{}\n\n{examples}", exit::HELP))
}

/// Reduces the help of each command to the flags of [`SHORT_HELP`].
pub(super) fn shorten(command: Command) -> Command {
    let command = command.mut_subcommands(shorten);
    let Some(shown) = entry(&SHORT_HELP, &command) else { return command };
    command.mut_args(|flag| match flag.get_long() {
        Some(long) if long != "help" && !is_listed(long, shown) => flag.hide(true),
        _ => flag,
    })
}

/// Gives a shared flag the default or the description that it has in this command.
fn adapt(command: &str, flag: Arg) -> Arg {
    let described = |flag: Arg, help: &'static str| flag.help(help).long_help(help).hide_default_value(true);
    match (command, flag.get_id().as_str()) {
        // Nodes take longer to start, and to come back, than local processes.
        ("join", "join_timeout" | "connect_timeout") => flag.default_value("10min"),
        ("join", "rejoin_timeout") => flag.default_value("5min"),
        ("join", "workers") => described(flag, "Number of ranks [default: from srun or mpirun]"),
        ("join", "servers") => described(flag, "Number of ranks that also host a server [default: one per node]"),
        ("serve", "mode") => described(flag.default_value("fedavg"), "fedavg or fedbuff [default: fedavg]"),
        ("serve", "rounds") => described(flag, "Number of rounds, or of server steps in fedbuff; raise it to extend a study"),
        ("serve", "data") => described(flag, "CSV file with the columns and a few synthetic rows; it is not trained on"),
        ("serve", "quorum") => {
            described(flag, "Fewest updates that a round needs [default: a majority of the sites and combiners]")
        }
        ("serve", "metric") => described(
            flag,
            "Validation metric that chooses the best model, such as auc or dice:max [default: accuracy, else auc, else \
             another metric whose direction is known]",
        ),
        ("serve", "model") => described(flag, "Built-in network, such as mlp:13-32-3 [default: by data]"),
        ("serve", "client_weighting") => described(flag, "How to weight sites in the average [default: examples]"),
        ("flower", "buffer") => described(flag, "Updates per step in fedbuff [default: --workers]"),
        ("serve", "buffer") => described(flag, "Updates per step in fedbuff [default: --sites]"),
        ("serve", "join_timeout") => described(
            flag.default_value("10min"),
            "How long a quorum waits for the remaining sites before the first round [default: 10min]",
        ),
        ("serve", "rejoin_timeout") => {
            described(flag, "How long to wait for sites after the server restarts. If too few sites are still training for a quorum, \
             the server also waits this long for a site to return with more epochs [default: 30s]")
        }
        ("serve", "stall_timeout") => described(flag, "How long a site may delay the end of training [default: 10min]"),
        ("flower", "mode") => described(flag.default_value("fedavg"), "fedavg, fedbuff or fedasync [default: fedavg]"),
        ("flower", "clients") => described(flag, "Number of clients (supernodes) [default: 10]"),
        ("flower", "fraction") => described(flag, "Fraction of the clients in each fedavg round [default: the strategy's]"),
        ("flower", "local_lr") => described(flag, "Learning rate of the clients, which replaces {lr} in --run-config"),
        ("flower", "metric") => described(flag, "Metric of the app's evaluation that --target refers to"),
        ("serve", "sync_every") => described(flag, "Local steps, or time such as 60s, in a script's round [default: one epoch]"),
        ("serve", "batch_size") => described(flag, "Batch size of a built-in model at each site [default: 10]"),
        ("flower" | "serve" | "machine", "command") => flag.hide(true),
        ("compare", "lr") => described(flag, "Learning rate, or auto to tune it for each mode [default: 0.1 for sgd]")
            .long_help(
                "Learning rate, or auto to tune it for each mode [default: 0.1 for sgd]\n\nIn federated modes, this \
                 is the learning rate of the clients, who use sgd. In the others, the default is 0.01 for momentum, \
                 nesterov and adagrad, and 0.001 for rmsprop, adam and adamw, for any number of workers. For a \
                 script, the value replaces {lr} in its arguments. Without {lr}, auto tunes a factor for the learning \
                 rates of the script's own optimizers.",
            ),
        ("compare", "local_lr") => described(flag, "Learning rate of the clients [default: --lr]"),
        ("compare", "batch_size") => {
            described(flag, "Batch size per worker or client [default: 64; 10 if all modes are federated]")
        }
        ("compare", "epochs") => described(flag, "Budget of every mode, rounded to whole fedavg rounds [default: 8]"),
        ("compare", "rounds") => described(flag, "Train every mode on as many examples as this many fedavg rounds use"),
        ("compare", "evaluate_every") => described(
            flag,
            "Examples between evaluations, or rounds if fedavg is the only mode [default: a tenth of an epoch, but \
             20 to 200 evaluations, and more often early on]. If there are other modes too, a script is still evaluated after each fedavg round",
        ),
        ("compare", "schedule") => described(
            flag,
            "Schedule of the servers' learning rate, such as cosine or step (see `windlass help train`) [default: constant]",
        ),
        ("compare", "warmup") => {
            described(flag, "Fraction of the run over which the servers' learning rate rises [default: 0]")
        }
        ("compare", "validation") => described(
            flag,
            "Training examples that --lr auto holds out [default: a fifth, at most 5000, or 50000 with hashed features]. Without --lr auto, \
             evaluate on this many held-out examples instead of the test set",
        ),
        ("compare", "clients") => described(flag, "Number of clients [default: 100 with a federated mode]"),
        _ => flag,
    }
}

/// Replaces clap's guess for an unknown flag if another tool uses that name.
pub(super) fn with_tip(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidArg) else { return error };
    let Some((_, tip)) = TIPS.iter().find(|(names, _)| names.contains(&typed.as_str())) else {
        // Otherwise clap suggests passing the misspelled flag to a script.
        error.remove(ContextKind::Suggested);
        return error;
    };
    error.remove(ContextKind::SuggestedArg);
    error.remove(ContextKind::Usage);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(*tip)]));
    error
}
