//! Declares the flags of the commands that organize a study or take part in one.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use windlass_common::duration;
use windlass_study::{Via, check_address, check_name};

use super::data::MissingFlag;
use super::processes::ProcessFlags;
use super::run::SourceFlags;
use super::values::{self, Choice, one_of};

const TRANSPORTS: &[Choice<Via>] = &[
    (
        "auto",
        Via::Auto,
        Some("Use tcp if HTTPS_PROXY applies or UDP gets no response for 3 s, and udp otherwise"),
    ),
    ("udp", Via::Udp, Some("QUIC over UDP")),
    ("tcp", Via::Tcp, Some("QUIC inside a WebSocket over TLS, through HTTPS_PROXY if that applies")),
];

/// The flags of `windlass serve` that may change when it resumes.
pub(crate) const SERVE_CHANGEABLE: &str = "address listen web-cert certificate-lifetime dashboard upstream via sites \
    quorum round-deadline norm-max weight-max join-timeout rejoin-timeout lease stall-timeout rounds target keep \
    run unset all-runs keep-serving";
/// Those of them that a combiner leaves to the server above it.
pub(crate) const SERVE_ROOT_ONLY: &str = "rounds target keep run unset";
/// Its other flags, which decide what the study trains.
pub(crate) const SERVE_FIXED: &str = "init-from plan model data label-column drop-column scale decimal classes mode \
    dp-clip dp-epsilon dp-noise dp-delta secure-aggregation \
    categories buffer staleness-scaling sync-every shards-per-server batch-size lr optimizer weight-decay schedule warmup seed \
    push-codec pull-codec client-weighting aggregate local-epochs local-steps local-lr local-lr-decay local-momentum \
    local-weight-decay clip-norm proximal metric";

/// Whether a flag is in one of the lists above.
pub(crate) fn is_listed(flag: &str, list: &str) -> bool {
    list.split(' ').any(|listed| listed == flag)
}

/// `windlass describe`
#[derive(Clone, Debug, Args)]
pub(crate) struct DescribeFlags {
    /// File to write, for `windlass serve --init-from`
    #[arg(long, value_name = "FILE")]
    pub(crate) out: PathBuf,
    /// Random seed of the initial parameters, unless the script sets its own
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) seed: u64,
    #[command(flatten)]
    pub(crate) processes: ProcessFlags,
    /// Training script, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

/// `windlass serve`
#[derive(Clone, Debug, Args)]
pub(crate) struct ServeFlags {
    /// Directory of the study, which is created if necessary
    #[arg(value_name = "STUDY")]
    pub(crate) study: PathBuf,
    /// Start or resume the run with this name [default: the run that was served last]
    ///
    /// A new run has the flags of the study's first run, except for the flags that you pass or unset. The new
    /// run's files are in STUDY/runs/NAME. A first run without a name is called `default`, and its files are
    /// in STUDY.
    #[arg(long = "run", id = "study_run", value_name = "NAME", value_parser = name, help_heading = "Study")]
    pub(crate) run: Option<String>,
    /// Flags of the first run that a new run should not have, such as quorum,lr
    #[arg(long, value_name = "FLAGS", value_delimiter = ',', requires = "study_run", help_heading = "Study")]
    pub(crate) unset: Vec<String>,
    /// Offer the result until Ctrl-C, even after every site has received the result
    #[arg(long, help_heading = "Study")]
    pub(crate) keep_serving: bool,
    /// Address at which the sites reach this server, over both UDP and TCP
    #[arg(long, value_name = "HOST:PORT", value_parser = address, help_heading = "Study")]
    pub(crate) address: Option<String>,
    /// Address to listen on [default: every interface, on the port of --address]
    #[arg(long, value_name = "HOST:PORT", value_parser = windlass_process::listen_address, help_heading = "Study")]
    pub(crate) listen: Option<SocketAddr>,
    /// Number of sites and combiners to wait for before the first round
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64), help_heading = "Study")]
    pub(crate) sites: Option<u32>,
    /// File from `windlass describe`, or initial parameters for a built-in model
    #[arg(long, value_name = "FILE", help_heading = "Study")]
    pub(crate) init_from: Option<PathBuf>,
    /// Have the sites mask their updates, so that this server learns only each round's sum
    ///
    /// Secure aggregation requires fedavg and at least 3 sites. It does not protect against a server that
    /// departs from the protocol.
    #[arg(long, help_heading = "Study")]
    pub(crate) secure_aggregation: bool,
    /// Reject an update whose norm exceeds this many times the median norm; inf disables the check
    #[arg(long, value_name = "FACTOR", default_value_t = 100.0, help_heading = "Study")]
    pub(crate) norm_max: f64,
    /// Stop after the round in which a quorum of sites reports this mean validation accuracy, or value of --metric
    #[arg(long, value_name = "VALUE", value_parser = values::target, allow_negative_numbers = true, help_heading = "Study")]
    pub(crate) target: Option<f64>,
    /// Serve a live dashboard on this machine
    #[arg(long, help_heading = "Study")]
    pub(crate) dashboard: bool,
    /// PEM file with a publicly trusted certificate chain and its key, for proxies that inspect TLS
    #[arg(long, value_name = "FILE", help_heading = "Study")]
    pub(crate) web_cert: Option<PathBuf>,
    /// How long a site's certificate is valid; a running site renews the certificate halfway [default: 90
    /// days]
    #[arg(long, value_name = "TIME", value_parser = lifetime, help_heading = "Study")]
    pub(crate) certificate_lifetime: Option<Duration>,
    /// Act as a combiner of the study that this invitation is for
    #[arg(long, value_name = "INVITATION", help_heading = "Combiner")]
    pub(crate) upstream: Option<PathBuf>,
    /// After each run, wait for the upstream server's next run
    #[arg(long, help_heading = "Combiner")]
    pub(crate) all_runs: bool,
    /// How a combiner reaches its upstream server
    #[arg(long, value_name = "TRANSPORT", default_value = "auto", value_parser = one_of(TRANSPORTS), help_heading = "Combiner")]
    pub(crate) via: Via,
    #[command(flatten)]
    pub(crate) source: SourceFlags,
}

/// `windlass invite`
#[derive(Clone, Debug, Args)]
pub(crate) struct InviteFlags {
    /// Directory of the study
    #[arg(value_name = "STUDY")]
    pub(crate) study: PathBuf,
    /// Names of the new members
    #[arg(value_name = "NAME", required = true)]
    pub(crate) names: Vec<String>,
    /// Invite read-only viewers, who run `windlass dashboard NAME.invite`
    #[arg(long, conflicts_with = "combiner")]
    pub(crate) viewer: bool,
    /// Invite combiners, which run `windlass serve --upstream NAME.invite`
    #[arg(long)]
    pub(crate) combiner: bool,
    /// Directory to write the invitations to [default: the current directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
}

/// `windlass sites`
#[derive(Clone, Debug, Args)]
pub(crate) struct SitesFlags {
    /// Directory of the study
    #[arg(value_name = "STUDY")]
    pub(crate) study: PathBuf,
    /// List every invitation, enrollment, revocation, run and delivery with its time
    #[arg(long)]
    pub(crate) history: bool,
}

/// `windlass revoke`
#[derive(Clone, Debug, Args)]
pub(crate) struct RevokeFlags {
    /// Directory of the study
    #[arg(value_name = "STUDY")]
    pub(crate) study: PathBuf,
    /// Names of the sites, combiners or viewers to remove
    #[arg(value_name = "NAME", required = true)]
    pub(crate) names: Vec<String>,
}

/// `windlass site`
#[derive(Clone, Debug, Args)]
pub(crate) struct SiteFlags {
    /// Invitation from the organizer
    #[arg(value_name = "INVITATION")]
    pub(crate) invitation: PathBuf,
    /// This site's CSV file or data directory, if the study trains a built-in model
    #[arg(long, value_name = "PATH", conflicts_with = "command")]
    pub(crate) data: Option<PathBuf>,
    /// CSV column that the study does not have: a name, a position or a range; can be repeated
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    pub(crate) drop_column: Vec<String>,
    /// How to handle missing values in numeric and boolean CSV columns
    ///
    /// The mean is computed over all sites. For a column that the study does not standardize, the mean is
    /// computed over this site's data only.
    #[arg(long, value_enum, value_name = "POLICY", default_value_t = MissingFlag::Error, conflicts_with = "command")]
    pub(crate) missing: MissingFlag,
    /// Send no feature statistics or validation metrics that cover fewer rows
    ///
    /// The site still trains, and its updates can reveal its data.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) min_rows: u64,
    /// Take part only in runs with secure aggregation, and never send an unmasked update
    #[arg(long)]
    pub(crate) secure_aggregation: bool,
    /// Evaluate each global model without training
    #[arg(long)]
    pub(crate) validate_only: bool,
    /// After each run, wait for the study's next run, and run the same command again
    #[arg(long)]
    pub(crate) all_runs: bool,
    /// How to reach the server
    #[arg(long, value_name = "TRANSPORT", default_value = "auto", value_parser = one_of(TRANSPORTS))]
    pub(crate) via: Via,
    /// Test each stage of connecting and exit, without using up the invitation
    #[arg(long)]
    pub(crate) check: bool,
    /// Directory for the site's key, logs and final model [default: NAME, next to the invitation]
    #[arg(long, value_name = "DIR")]
    pub(crate) run_dir: Option<PathBuf>,
    /// How many times to restart a training process that is killed
    #[arg(long, value_name = "N", default_value_t = 2)]
    pub(crate) restarts: u32,
    #[command(flatten)]
    pub(crate) processes: ProcessFlags,
    /// Training script, with its arguments
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

fn address(text: &str) -> Result<String, String> {
    check_address(text).map(|_| text.to_owned())
}

fn name(text: &str) -> Result<String, String> {
    check_name(text).map(|()| text.to_owned())
}

fn lifetime(text: &str) -> Result<Duration, String> {
    const YEAR_S: u64 = 365 * 24 * 3600;
    let time = duration::parse(text).map_err(|error| error.to_string())?;
    (10..=YEAR_S).contains(&time.as_secs()).then_some(time).ok_or_else(|| "expected 10s to 8760h".into())
}
