//! TLS 1.3 with a raw public key (RFC 7250) instead of a certificate. So there is no expiry date, and no host name to verify.

use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::rand::SystemRandom;
use ring::signature::{ED25519, ED25519_PUBLIC_KEY_LEN, Ed25519KeyPair, UnparsedPublicKey};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, Error, ServerConfig, SignatureScheme};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use zeroize::Zeroizing;

/// The ALPN identifier of HTTP/2.
const HTTP2: &[u8] = b"h2";

#[expect(deprecated, reason = "the other one needs a C compiler and CMake")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        // rustls prefers P-384, which is several times slower. After a boot, a node's first volume waits for these handshakes.
        kx_groups: vec![X25519, SECP384R1, SECP256R1],
        ..rustls::crypto::ring::default_provider()
    })
}

/// The Ed25519 key of a server. It is never printed (rule 11).
#[derive(Clone)]
pub struct ServerKey {
    private: Zeroizing<Vec<u8>>,
    pair: Arc<Ed25519KeyPair>,
    public: PublicKey,
    config: Arc<ServerConfig>,
}

impl fmt::Debug for ServerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerKey")
    }
}

impl ServerKey {
    /// Makes a new key.
    pub fn generate() -> Result<Self, Error> {
        let made = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new());
        Self::parse(made.map_err(|_| Error::FailedToGetRandomBytes)?.as_ref())
    }

    /// Parses a key in the format that [`Self::private`] returns.
    pub fn parse(private: &[u8]) -> Result<Self, Error> {
        let key = any_eddsa_type(&private.into())?;
        let public = key.public_key().map(|public| public.to_vec());
        let public = public.ok_or(Error::General("the key has no public half".into()))?;
        let certified = CertifiedKey::new(vec![public.clone().into()], key);
        let resolver = AlwaysResolvesServerRawPublicKeys::new(Arc::new(certified));
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(resolver));
        config.alpn_protocols = vec![HTTP2.into()];
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(private);
        Ok(Self {
            pair: Arc::new(pair.map_err(|error| Error::General(error.to_string()))?),
            private: Zeroizing::new(private.to_vec()),
            public: PublicKey(public),
            config: Arc::new(config),
        })
    }

    /// The key pair, encoded as PKCS #8.
    pub fn private(&self) -> &[u8] {
        &self.private
    }

    /// The public key, which clients pin.
    pub fn public(&self) -> &PublicKey {
        &self.public
    }

    pub(super) fn sign(&self, message: &[u8]) -> impl AsRef<[u8]> + use<> {
        self.pair.sign(message)
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        self.config.clone().into()
    }
}

/// The public half of a server's key. Its text form is the SubjectPublicKeyInfo in Base64.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    /// Whether this has the form of an Ed25519 key. Parsing checks only the Base64.
    pub fn is_well_formed(&self) -> bool {
        // What precedes the key in its SubjectPublicKeyInfo (RFC 8410).
        const HEADER: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
        self.0
            .strip_prefix(HEADER)
            .is_some_and(|key| key.len() == ED25519_PUBLIC_KEY_LEN)
    }

    pub(super) fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        // The SubjectPublicKeyInfo of an Ed25519 key ends with the key itself (RFC 8410).
        let key = self.0.last_chunk::<ED25519_PUBLIC_KEY_LEN>();
        let key = key.map(|key| UnparsedPublicKey::new(&ED25519, key));
        key.is_some_and(|key| key.verify(message, signature).is_ok())
    }

    pub(super) fn connector(&self) -> io::Result<TlsConnector> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.clone()))
            .with_no_client_auth();
        config.alpn_protocols = vec![HTTP2.into()];
        Ok(Arc::new(config).into())
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64.encode(&self.0))
    }
}

impl FromStr for PublicKey {
    type Err = base64::DecodeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        BASE64.decode(text.trim()).map(Self)
    }
}

/// Accepts a server only if it proves that it owns this key.
impl ServerCertVerifier for PublicKey {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match presented.as_ref() == self.0 {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(Error::General(
                "the server has another key than the one that was published".into(),
            )),
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("the channel needs TLS 1.3".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        _: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &self.0[..].into(), signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
