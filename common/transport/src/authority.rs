//! Implements the certificate authority that issues the TLS identities of one run.

use std::fmt;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, KeyPair, KeyUsagePurpose, SanType,
};

use crate::identity::{Identity, IdentityError, RUN_DOMAIN};
use crate::key::{PrivateKey, PublicKey};
use crate::role::Role;

/// How far certificates are backdated, since the clocks of a run's nodes may differ.
const CLOCK_SKEW: Duration = Duration::from_secs(24 * 3600);
/// How long a certificate is valid after it is issued. The authority's key lasts only as long as the process
/// that generated it, unless that process saves it.
const VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);

/// The certificate authority of one run. The process that starts a run creates the authority, issues an
/// identity for each process, and then drops the authority.
pub struct RunAuthority {
    /// The self-signed CA certificate, and the private key that signs the run's certificates.
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl fmt::Debug for RunAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RunAuthority { key: hidden }")
    }
}

impl RunAuthority {
    /// Creates an authority with a newly generated key (ECDSA, P-256).
    ///
    /// # Errors
    /// If the operating system provides no randomness, or the name is not valid in a certificate.
    pub fn new(run_name: &str) -> Result<Self, IdentityError> {
        Self::from_key_pair(run_name, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
    }

    /// Restores an authority from its name and key. New certificates are compatible with earlier ones, since
    /// peers compare the authority's name and key.
    ///
    /// # Errors
    /// If `key_pem` is not a valid authority key.
    pub fn from_key(run_name: &str, key_pem: &str) -> Result<Self, IdentityError> {
        Self::from_key_pair(run_name, KeyPair::from_pem(key_pem)?)
    }

    /// The private key as PEM. This key allows its holder to join the run in any role.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    fn from_key_pair(run_name: &str, key: KeyPair) -> Result<Self, IdentityError> {
        let mut params = with_validity(CertificateParams::default(), VALIDITY);
        params.distinguished_name = common_name(&format!("windlass run {run_name}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        Ok(Self { issuer: CertifiedIssuer::self_signed(params, key)? })
    }

    /// Issues the identity of one process. Only a server's identity can be used to accept connections.
    ///
    /// # Errors
    /// If the operating system provides no randomness.
    pub fn issue(&self, role: Role) -> Result<Identity, IdentityError> {
        let key = PrivateKey::generate()?;
        key.identity(&self.certify(role, &key.public(), VALIDITY)?)
    }

    /// Issues a certificate for a key that was generated elsewhere. Returns the certificate as PEM, followed
    /// by the authority's certificate.
    ///
    /// # Errors
    /// If the operating system provides no randomness.
    pub fn certify(&self, role: Role, key: &PublicKey, lifetime: Duration) -> Result<String, IdentityError> {
        Ok([self.sign(certificate_params(role, lifetime)?, key)?, self.issuer.pem()].concat())
    }

    /// Like [`Self::certify`], but also names one run of a study. See [`Connection::peer_run`](crate::Connection::peer_run).
    ///
    /// # Errors
    /// If the operating system provides no randomness.
    pub fn certify_for_run(
        &self,
        role: Role,
        run: u32,
        key: &PublicKey,
        lifetime: Duration,
    ) -> Result<String, IdentityError> {
        let mut params = certificate_params(role, lifetime)?;
        params.subject_alt_names.push(SanType::DnsName(format!("{run}{RUN_DOMAIN}").try_into()?));
        Ok([self.sign(params, key)?, self.issuer.pem()].concat())
    }

    fn sign(&self, mut params: CertificateParams, key: &PublicKey) -> Result<String, IdentityError> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }
}

fn certificate_params(role: Role, lifetime: Duration) -> Result<CertificateParams, IdentityError> {
    let mut params = with_validity(CertificateParams::new(vec![role.dns_name()])?, lifetime);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if matches!(role, Role::Server(_)) {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.distinguished_name = common_name(&role.to_string());
    Ok(params)
}

fn with_validity(mut params: CertificateParams, lifetime: Duration) -> CertificateParams {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(CLOCK_SKEW);
    params.not_after = epoch + now + lifetime;
    params
}

fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn rejection_message(change: impl FnOnce(&mut CertificateParams)) -> String {
        let mut params =
            with_validity(CertificateParams::new(vec!["server-0.windlass".to_owned()]).unwrap(), VALIDITY);
        change(&mut params);
        let (authority, key) = (RunAuthority::new("run").unwrap(), PrivateKey::generate().unwrap());
        let certificates = [authority.sign(params, &key.public()).unwrap(), authority.issuer.pem()].concat();
        key.identity(&certificates).unwrap_err().to_string()
    }

    #[test]
    fn expired_and_future_certificates_are_rejected() {
        let expired = rejection_message(|params| {
            params.not_before -= 400 * DAY;
            params.not_after -= 368 * DAY;
        });
        assert_eq!(
            expired,
            "its certificate expired 3 days ago; hint: issue a new one with `windlass identities`"
        );
        let not_yet_valid = rejection_message(|params| params.not_before += DAY + Duration::from_secs(330));
        assert!(not_yet_valid.starts_with("its certificate only becomes valid in 5 min"), "{not_yet_valid}");
    }

    #[test]
    fn certificates_without_exactly_one_role_are_rejected() {
        let names = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            rejection_message(|params| {
                params.subject_alt_names = CertificateParams::new(names).unwrap().subject_alt_names
            })
        };
        assert!(names(&[]).ends_with("(such as server-0.windlass), but none"));
        assert!(names(&["example.org"]).ends_with("but example.org"));
        assert!(
            names(&["server-0.windlass", "worker-0.windlass"])
                .ends_with("but server-0.windlass, worker-0.windlass")
        );
        assert!(names(&["server-00.windlass"]).ends_with("but server-00.windlass"));
        // A wildcard name does not identify any role.
        assert!(names(&["*.windlass"]).ends_with("but none"), "{}", names(&["*.windlass"]));
    }
}
