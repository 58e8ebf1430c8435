//! Recognizes the files that must stay on their machine unless the user names them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::files::children;

/// Keys and invitations are much smaller. The limit keeps datasets from being read.
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;
/// The end of the PEM header of any kind of private key.
const HEADER_END: &str = "PRIVATE KEY-----";
/// Every key begins with a longer line of Base64.
const BODY_CHARS_MIN: usize = 40;

/// Whether a file contains a private key, as identities and invitations do. One that came by email has an ordinary mode.
pub(super) fn is_key(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() <= KEY_FILE_BYTES_MAX)
        && fs::read_to_string(path).is_ok_and(|text| contains_key(&text))
}

/// Whether this is the directory in which a study or a site has its keys.
pub(super) fn is_key_directory(path: &Path) -> bool {
    path.ends_with("private") && children(path).any(|file| is_key(&file))
}

/// Whether only its owner has access to a file or directory.
pub(super) fn is_owner_only(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| is_owner_only_mode(metadata.permissions().mode()))
}

pub(super) fn is_owner_only_mode(mode: u32) -> bool {
    mode & 0o077 == 0
}

/// Code that handles keys has the header too, but no body after it. In JSON and TOML, line breaks may be escaped.
fn contains_key(text: &str) -> bool {
    text.split(HEADER_END).skip(1).any(|rest| {
        let body = rest.trim_start_matches("\\r").trim_start_matches("\\n").trim_start();
        let base64 = body.chars().take_while(|&c| c.is_ascii_alphanumeric() || "+/".contains(c));
        base64.count() >= BODY_CHARS_MIN || body.starts_with("Proc-Type:")
    })
}

#[cfg(test)]
mod tests {
    use windlass_transport::RunAuthority;

    use super::*;

    #[test]
    fn a_key_is_found_in_any_text_but_its_header_alone_is_none() {
        let key = RunAuthority::new("run").unwrap().key_pem();
        for text in [key.replace('\n', "\r\n"), serde_json::json!({ "key": key }).to_string(), key.clone()] {
            assert!(contains_key(&text));
        }
        assert!(!contains_key(&key.replace("PRIVATE", "PUBLIC")));
        assert!(!contains_key(&format!("if text.startswith('{}'):\n    pass", key.lines().next().unwrap())));
    }
}
