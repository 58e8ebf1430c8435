//! Reads from the environment which proxy applies to a server, by curl's conventions.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use base64::prelude::{BASE64_STANDARD, Engine};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;

/// The port of a proxy whose URL has none. It is that of any `http://` URL, although curl assumes 1080.
const DEFAULT_PORT: u16 = 80;

/// What the environment specifies for one server. No message quotes a variable, which may contain a password.
#[derive(Debug)]
pub enum ProxySetting {
    /// No proxy applies.
    Direct,
    /// This proxy applies.
    Through(Proxy),
    /// The variable that applies cannot be used, for this reason.
    Invalid(String),
}

/// An HTTP proxy. It is displayed without its credentials.
pub struct Proxy {
    /// The environment variable that names it.
    variable: &'static str,
    pub(super) host_port: String,
    /// The value of the `Proxy-Authorization` header.
    pub(super) authorization: Option<String>,
}

impl ProxySetting {
    /// Returns the setting for the server at `host:port`.
    pub fn from_environment(host_port: &str) -> Self {
        Self::from_variables(host_port, |name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()))
    }

    /// Whether the server is reached without a proxy.
    pub fn is_direct(&self) -> bool {
        matches!(self, Self::Direct)
    }

    fn from_variables(host_port: &str, value_of: impl Fn(&str) -> Option<String>) -> Self {
        let first_set = |names: [&'static str; 2]| {
            names
                .into_iter()
                .find_map(|name| Some((name, value_of(name).filter(|text| !text.trim().is_empty())?)))
        };
        if let Some((_, list)) = first_set(["no_proxy", "NO_PROXY"])
            && list.split(',').flat_map(str::split_whitespace).any(|entry| exempts(entry, host_port))
        {
            return Self::Direct;
        }
        let proxy =
            first_set(["https_proxy", "HTTPS_PROXY"]).or_else(|| first_set(["all_proxy", "ALL_PROXY"]));
        let Some((variable, url)) = proxy else { return Self::Direct };
        let hint = "use the form http://USER:PASSWORD@HOST:PORT, or add the server to NO_PROXY";
        let invalid = |problem| Self::Invalid(format!("{problem}; hint: {hint}"));
        Proxy::parse(variable, url.trim()).map_or_else(invalid, Self::Through)
    }
}

impl Proxy {
    /// Parses `[http://][user[:password]@]host[:port][/]`. A URL parser would reject or misread accounts such as
    /// `CLINIC\anna` and `anna@clinic.example`, so everything up to the last `@` counts as the credentials.
    fn parse(variable: &'static str, url: &str) -> Result<Self, String> {
        let is_scheme = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric());
        let (scheme, rest) =
            url.split_once("://").filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("http", url));
        if !scheme.eq_ignore_ascii_case("http") {
            return Err(format!(
                "{variable} has the scheme {scheme}://, but only http:// proxies are supported"
            ));
        }
        let (credentials, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let authority = location.split_once('/').map_or(location, |(authority, _)| authority);
        let (host, port) = split_port(authority);
        let is_name =
            !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let is_ipv6 = authority.starts_with('[') && host.parse::<Ipv6Addr>().is_ok();
        let host_port = match port.unwrap_or(DEFAULT_PORT) {
            port @ 1.. if is_name => format!("{host}:{port}"),
            port @ 1.. if is_ipv6 => format!("[{host}]:{port}"),
            _ => return Err(format!("{variable} has an invalid host or port")),
        };
        Ok(Self { variable, host_port, authorization: (!credentials.is_empty()).then(|| basic(credentials)) })
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}/ from {}", self.host_port, self.variable)
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Splits off a valid port if there is one, and removes the brackets of an IPv6 address.
pub(super) fn split_port(authority: &str) -> (&str, Option<u16>) {
    let split = authority.rsplit_once(':').filter(|(host, _)| host.ends_with(']') || !host.contains(':'));
    let (host, port) =
        split.and_then(|(host, port)| Some((host, Some(port.parse().ok()?)))).unwrap_or((authority, None));
    (host.trim_matches(['[', ']']), port)
}

/// Encodes the `user[:password]` of a URL for Basic authentication (RFC 7617).
fn basic(credentials: &str) -> String {
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let decoded: Vec<u8> = percent_decode_str(&format!("{user}:{password}")).collect();
    format!("Basic {}", BASE64_STANDARD.encode(decoded))
}

/// Whether an entry of `NO_PROXY` covers the server at `host:port`. Names are not resolved.
fn exempts(entry: &str, host_port: &str) -> bool {
    let ((pattern, only_port), (host, port)) = (split_port(entry), split_port(host_port));
    let is_covered = match host.parse::<IpAddr>() {
        _ if pattern == "*" => true,
        Ok(ip) => {
            pattern.parse() == Ok(ip) || pattern.parse::<IpNet>().is_ok_and(|network| network.contains(&ip))
        }
        Err(_) => {
            let dotted = |name: &str| format!(".{}", name.trim_matches('.').to_ascii_lowercase());
            dotted(host).ends_with(&dotted(pattern.trim_start_matches("*.")))
        }
    };
    is_covered && (only_port.is_none() || only_port == port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_covers_domains_networks_and_ports() {
        for (server, covering, others) in [
            (
                "fl.example.org:443",
                "* *:443 fl.example.org EXAMPLE.org. .example.org *.example.org example.org:443",
                ". fl ample.org a.fl.example.org example.org:80 example.org:x *:80",
            ),
            (
                "10.1.2.3:443",
                "* 10.1.2.3 10.1.2.3:443 10.0.0.0/8 10.1.2.9/24:443",
                "2.3 10.1.2.3:80 10.2.0.0/16",
            ),
            (
                "[fd00::1]:443",
                "fd00::1 [fd00:0::1] [fd00::1]:443 fd00::/8",
                "fd00::1:443 [fd00::1]:80 0.0.0.0/0",
            ),
        ] {
            covering.split(' ').for_each(|entry| assert!(exempts(entry, server), "{entry}"));
            others.split(' ').for_each(|entry| assert!(!exempts(entry, server), "{entry}"));
        }
    }

    #[test]
    fn an_unusable_proxy_is_never_bypassed() {
        for variable in ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"] {
            let value_of = |name: &str| (name == variable).then(|| "socks5://proxy:1080".to_owned());
            let setting = ProxySetting::from_variables("fl.example.org:443", value_of);
            assert!(matches!(&setting, ProxySetting::Invalid(problem) if problem.starts_with(variable)));
        }
    }

    #[test]
    fn settings_are_shown_without_credentials() {
        let invalid = "Invalid(\"HTTPS_PROXY has an invalid host or port";
        for (url, expected) in [
            (" proxy ", "Through(http://proxy:80/"),
            ("HTTP://anna:secret@[::1]:3128/", "Through(http://[::1]:3128/"),
            ("anna:secret://@proxy:3128", "Through(http://proxy:3128/"),
            ("https://anna:secret@proxy", "Invalid(\"HTTPS_PROXY has the scheme https://"),
            ("http://anna:secret", invalid),
            ("http://anna:secret@", invalid),
            ("http://proxy:65536", invalid),
            ("http://proxy:0", invalid),
            ("http://::1:3128", invalid),
        ] {
            let value_of = |name: &str| (name == "HTTPS_PROXY").then(|| url.to_owned());
            let shown = format!("{:?}", ProxySetting::from_variables("fl.example.org:443", value_of));
            assert!(shown.starts_with(expected) && !shown.contains("secret"), "{shown}");
        }
    }
}
