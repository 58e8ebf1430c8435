//! Controls access to the dashboard.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use axum::extract::{Query, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use windlass_process::{Failure, Outcome};

/// Pages may run only the dashboard's script and may not contact any other origin.
const CONTENT_SECURITY_POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'self'; connect-src 'self'; img-src data:";

/// Which requests are authorized.
#[derive(Clone, Debug)]
pub(super) enum Access {
    /// Requests whose `Host` is a loopback address. Checking the header prevents DNS rebinding.
    Local,
    /// Requests that carry this token.
    Token(String),
}

impl Access {
    /// # Errors
    /// If other hosts could connect without a token, or the token is not safe in a URL and a cookie.
    pub(super) fn new(listen: SocketAddr, token: Option<String>) -> Outcome<Self> {
        let is_url_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        match token.or_else(|| std::env::var("WINDLASS_TOKEN").ok()).filter(|token| !token.is_empty()) {
            Some(token) if token.bytes().all(is_url_safe) => Ok(Self::Token(token)),
            Some(_) => Err(Failure::usage("the token may contain only letters, digits and `-._~`")
                .with_hint("generate one with `openssl rand -hex 16`")),
            None if listen.ip().is_loopback() => Ok(Self::Local),
            None => Err(Failure::usage(format!(
                "`--listen {listen}` is reachable from other hosts and requires a token"
            ))
            .with_hint("pass `--token` or set WINDLASS_TOKEN")),
        }
    }

    /// The query string with which a browser first opens the dashboard.
    pub(super) fn query(&self) -> String {
        match self {
            Self::Local => String::new(),
            Self::Token(token) => format!("?token={token}"),
        }
    }

    fn allows(&self, headers: &HeaderMap, query_token: Option<&str>) -> bool {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
        let Self::Token(token) = self else {
            let Ok(authority) = text(header::HOST).parse::<Authority>() else { return false };
            let host = authority.host().trim_matches(['[', ']']);
            return host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        };
        // Cookies are compared as bytes, because those of other applications on this host need not be ASCII.
        let cookies =
            headers.get_all(header::COOKIE).iter().flat_map(|all| all.as_bytes().split(|&b| b == b';'));
        let expected = cookie(token);
        cookies.map(<[u8]>::trim_ascii).any(|cookie| cookie == expected.as_bytes())
            || query_token == Some(token)
            || text(header::AUTHORIZATION).strip_prefix("Bearer ") == Some(token)
    }
}

/// The `name=value` pair that stores a token in a browser.
///
/// All ports of a host share their cookies (RFC 6265, section 8.5), so each dashboard needs its own cookie name.
/// The name derives from the token and not from the port, because tunnels and proxies change the port.
fn cookie(token: &str) -> String {
    format!("windlass-{:08x}={token}", crc32c::crc32c(token.as_bytes()))
}

/// Rejects unauthorized requests. A token in the URL is stored as a cookie for later requests.
pub(super) async fn guard(
    State(access): State<Access>,
    Query(query): Query<HashMap<String, String>>,
    request: Request,
    next: Next,
) -> Response {
    let query_token = query.get("token").map(String::as_str);
    if !access.allows(request.headers(), query_token) {
        let message = "access denied\nhint: open the full URL that `windlass dashboard` printed\n";
        return (StatusCode::FORBIDDEN, message).into_response();
    }
    let mut response = next.run(request).await;
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    if let (Access::Token(token), Some(_)) = (access, query_token)
        && let Ok(cookie) = format!("{}; HttpOnly; SameSite=Strict; Path=/", cookie(&token)).parse()
    {
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: header::HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_bytes(value.as_bytes()).unwrap())])
    }

    #[test]
    fn without_a_token_only_loopback_hosts_are_allowed() {
        let allows = |host| Access::Local.allows(&with(header::HOST, host), None);
        assert_eq!(["localhost:7272", "127.0.0.2", "[::1]:1"].map(allows), [true; 3]);
        assert_eq!(["localhost.example", "192.0.2.1:7272", ""].map(allows), [false; 3]);
    }

    #[test]
    fn listening_on_other_interfaces_requires_a_token() {
        let new = |token: &str| Access::new(([0, 0, 0, 0], 7272).into(), Some(token.into()));
        assert!(new("").is_err() && new("a;b").is_err());
        let access = new("s3cret").unwrap();
        assert!(access.allows(&HeaderMap::new(), Some("s3cret")));
        assert!(access.allows(&with(header::AUTHORIZATION, "Bearer s3cret"), None));
        assert!(!access.allows(&with(header::HOST, "localhost"), Some("s3cre")));
    }

    #[test]
    fn two_dashboards_and_other_applications_can_share_a_cookie_jar() {
        let [first, second] = ["first", "second"].map(cookie);
        assert_ne!(first.split('=').next(), second.split('=').next());
        let jar = with(header::COOKIE, &format!("city=Malmö; {first};{second}"));
        let allows = |token: &str| Access::Token(token.into()).allows(&jar, None);
        assert_eq!(["first", "second", "third"].map(allows), [true, true, false]);
    }
}
