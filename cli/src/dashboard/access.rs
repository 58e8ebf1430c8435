//! Decides who may look at the dashboard.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use axum::extract::{Query, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::error::{Failure, Outcome};

/// A page runs no script but its own, and asks nobody else for anything.
const POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'self'; connect-src 'self'; img-src data:";

/// Who may look.
#[derive(Clone, Debug)]
pub(super) enum Access {
    /// Whoever asks for this machine by a loopback address. A page from elsewhere would ask by a name of its own.
    Local,
    /// Whoever has this token.
    Token(String),
}

impl Access {
    /// # Errors
    /// If other machines could look without a token, or the token would not survive an address or a cookie.
    pub(super) fn new(listen: SocketAddr, token: Option<String>) -> Outcome<Self> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        match token.or_else(|| std::env::var("WINDLASS_TOKEN").ok()).filter(|token| !token.is_empty()) {
            Some(token) if token.bytes().all(is_plain) => Ok(Self::Token(token)),
            Some(_) => Err(Failure::usage(
                "a token has letters, digits and -._~ alone; openssl rand -hex 16 makes one",
            )),
            None if listen.ip().is_loopback() => Ok(Self::Local),
            None => Err(Failure::usage(format!(
                "--listen {listen} can be reached from other machines: give a --token, or set WINDLASS_TOKEN, which readers \
                 then need"
            ))),
        }
    }

    /// What the first address needs after its path.
    pub(super) fn query(&self) -> String {
        match self {
            Self::Local => String::new(),
            Self::Token(token) => format!("?token={token}"),
        }
    }

    fn admits(&self, headers: &HeaderMap, in_query: Option<&str>) -> bool {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");
        let Self::Token(token) = self else {
            let Ok(authority) = text(header::HOST).parse::<Authority>() else { return false };
            let host = authority.host().trim_matches(['[', ']']);
            return host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        };
        let cookies = text(header::COOKIE).split("; ").filter_map(|cookie| cookie.strip_prefix("windlass="));
        cookies
            .chain(in_query)
            .chain(text(header::AUTHORIZATION).strip_prefix("Bearer "))
            .any(|given| given == token)
    }
}

/// Answers those who may look. A browser that brings the token in the address keeps it as a cookie.
pub(super) async fn guard(
    State(access): State<Access>,
    Query(query): Query<HashMap<String, String>>,
    request: Request,
    next: Next,
) -> Response {
    let in_query = query.get("token").map(String::as_str);
    if !access.admits(request.headers(), in_query) {
        return (StatusCode::FORBIDDEN, "open the address that windlass dashboard has printed\n")
            .into_response();
    }
    let mut response = next.run(request).await;
    let more = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    response.headers_mut().extend(more.map(|(name, value)| (name, HeaderValue::from_static(value))));
    if let (Access::Token(token), Some(_)) = (access, in_query)
        && let Ok(cookie) = format!("windlass={token}; HttpOnly; SameSite=Strict; Path=/").parse()
    {
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: header::HeaderName, value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_static(value))])
    }

    #[test]
    fn without_a_token_only_this_machine_is_answered() {
        let admits = |host| Access::Local.admits(&with(header::HOST, host), None);
        assert_eq!(["localhost:7272", "127.0.0.2", "[::1]:1"].map(admits), [true; 3]);
        assert_eq!(["localhost.example", "192.0.2.1:7272", ""].map(admits), [false; 3]);
    }

    #[test]
    fn other_machines_need_a_token() {
        let of = |token: &str| Access::new(([0, 0, 0, 0], 7272).into(), Some(token.into()));
        assert!(of("").is_err() && of("a;b").is_err());
        let access = of("s3cret").unwrap();
        assert!(access.admits(&HeaderMap::new(), Some("s3cret")));
        assert!(access.admits(&with(header::COOKIE, "a=b; windlass=s3cret"), None));
        assert!(access.admits(&with(header::AUTHORIZATION, "Bearer s3cret"), None));
        assert!(!access.admits(&with(header::HOST, "localhost"), Some("s3cre")));
    }
}
