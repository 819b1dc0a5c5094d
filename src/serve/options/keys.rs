//! The options that say where the keys of encrypted volumes come from.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use http::Uri;

use super::values::{parse_directory, parse_file};
use crate::agent::{KeySettings, Login, OpenBao};
use crate::model::storage_node::ENCRYPTED_PORT;

/// Options for keys.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("openbao-login").args(["openbao_role", "openbao_approle", "openbao_token_file"]))]
pub struct KeyOptions {
    /// Folder with key files, for volumes with `encryption: file/NAME`. Each file must have at least 32 random bytes, for example
    /// from `openssl rand -hex 32`. A volume cannot be read without its key file
    #[arg(long, value_name = "DIR", env = "ZVOLT_KEY_FILES", value_parser = parse_directory)]
    key_files: Option<PathBuf>,
    /// Folder with the secrets for volumes with `authentication`, on a host that is not closed. Nodes need the same secrets. Each must have at least 32 random
    /// bytes. When a node is given access, the secret whose name sorts last is used
    #[arg(long, value_name = "DIR", env = "ZVOLT_NODE_SECRETS", value_parser = parse_directory)]
    pub node_secrets: Option<PathBuf>,
    /// OpenBao or HashiCorp Vault server, for volumes with `encryption: transit` or `kv`. Also set one of --openbao-role,
    /// --openbao-approle and --openbao-token-file. Plain HTTP is accepted only for a server on this host
    #[arg(long, value_name = "https://HOST:PORT", env = "ZVOLT_OPENBAO", value_parser = parse_server, requires = "openbao-login")]
    openbao: Option<String>,
    /// Role to log in as, with the token of this pod's Kubernetes service account
    #[arg(
        long,
        value_name = "ROLE",
        env = "ZVOLT_OPENBAO_ROLE",
        requires = "openbao"
    )]
    openbao_role: Option<String>,
    /// File with the token of the service account
    #[arg(long, value_name = "FILE", default_value = "/var/run/secrets/kubernetes.io/serviceaccount/token", env = "ZVOLT_OPENBAO_JWT", value_parser = parse_file)]
    openbao_jwt: PathBuf,
    /// Folder with the files role-id and secret-id, to log in by AppRole
    #[arg(long, value_name = "DIR", env = "ZVOLT_OPENBAO_APPROLE", value_parser = parse_directory, requires = "openbao")]
    openbao_approle: Option<PathBuf>,
    /// File with a token. It is read for each use, and renewed every 10 minutes if it is renewable
    #[arg(long, value_name = "FILE", env = "ZVOLT_OPENBAO_TOKEN_FILE", value_parser = parse_file, requires = "openbao")]
    openbao_token_file: Option<PathBuf>,
    /// Path of the login method. Default: kubernetes or approle
    #[arg(long, value_name = "PATH", env = "ZVOLT_OPENBAO_LOGIN", value_parser = parse_mount)]
    openbao_login: Option<String>,
    /// PEM file with the CA certificates that verify the server. Default: the system's CA certificates
    #[arg(long, value_name = "FILE", env = "ZVOLT_OPENBAO_CA", value_parser = parse_file)]
    openbao_ca: Option<PathBuf>,
    /// OpenBao namespace that contains all the paths
    #[arg(long, value_name = "NAMESPACE", env = "ZVOLT_OPENBAO_NAMESPACE", value_parser = parse_mount)]
    openbao_namespace: Option<String>,
    /// Path of the transit engine
    #[arg(long, value_name = "PATH", default_value = "transit", env = "ZVOLT_OPENBAO_TRANSIT", value_parser = parse_mount)]
    openbao_transit: String,
    /// Path of the KV store, which must be version 2
    #[arg(long, value_name = "PATH", default_value = "kv", env = "ZVOLT_OPENBAO_KV", value_parser = parse_mount)]
    openbao_kv: String,
    /// TCP port for encrypted volumes, on each portal's address. After a boot, it does not answer until their keys are loaded. Used
    /// only if a key source is configured
    #[arg(long, value_name = "PORT", default_value_t = ENCRYPTED_PORT, env = "ZVOLT_ENCRYPTED_PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub encrypted_port: u16,
    /// TCP port for volumes with `authentication: tls`, on each portal's address. Volumes that are also encrypted at rest use the
    /// next port. The kernel needs tlshd for the handshakes
    #[arg(long, value_name = "PORT", env = "ZVOLT_TLS_PORT", value_parser = clap::value_parser!(u16).range(1..65535))]
    pub tls_port: Option<u16>,
}

impl KeyOptions {
    /// The settings of the agent.
    pub fn settings(self) -> KeySettings {
        let mount = |default: &str| {
            let given = self.openbao_login.clone();
            given.unwrap_or_else(|| default.to_owned())
        };
        let login = match (
            self.openbao_role,
            self.openbao_approle,
            self.openbao_token_file,
        ) {
            (Some(role), ..) => Some(Login::Kubernetes {
                mount: mount("kubernetes"),
                role,
                token: self.openbao_jwt,
            }),
            (_, Some(folder), _) => Some(Login::AppRole {
                mount: mount("approle"),
                folder,
            }),
            (.., file) => file.map(Login::TokenFile),
        };
        KeySettings {
            folder: self.key_files,
            openbao: self.openbao.zip(login).map(|(address, login)| OpenBao {
                address,
                login,
                ca: self.openbao_ca,
                namespace: self.openbao_namespace,
                transit: self.openbao_transit,
                kv: self.openbao_kv,
            }),
        }
    }
}

/// Parses the URL of a server. Keys go over this connection, so it must use TLS, unless the server is on this host.
fn parse_server(text: &str) -> Result<String, &'static str> {
    const EXPECTED: &str = "expected https://HOST:PORT";
    let uri: Uri = text.parse().map_err(|_| EXPECTED)?;
    let host = uri.host().ok_or(EXPECTED)?;
    let is_here = matches!(host, "localhost" | "127.0.0.1" | "[::1]");
    match uri.scheme_str() {
        Some("https") => {}
        Some("http") if is_here => {}
        Some("http") => return Err("keys would go over the network in clear text: use https"),
        _ => return Err(EXPECTED),
    }
    let has_path = !matches!(uri.path(), "" | "/") || uri.query().is_some();
    match has_path || uri.authority().is_some_and(|a| a.as_str().contains('@')) {
        true => Err(EXPECTED),
        false => Ok(text.trim_end_matches('/').to_owned()),
    }
}

/// Parses the path of an engine, a login method or a namespace.
pub fn parse_mount(text: &str) -> Result<String, &'static str> {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    let mut parts = text.trim_end_matches('/').split('/');
    match parts.all(|part| part.bytes().all(is_plain) && part.bytes().any(|b| b != b'.')) {
        true => Ok(text.trim_end_matches('/').to_owned()),
        false => Err("expected a path such as transit or team/transit"),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Command {
        #[command(flatten)]
        keys: KeyOptions,
    }

    fn parse(line: &str) -> Result<KeySettings, clap::Error> {
        let words = line.split_whitespace();
        Command::try_parse_from(["zvolt"].into_iter().chain(words)).map(|c| c.keys.settings())
    }

    #[test]
    fn each_login_method_has_its_settings() {
        assert_eq!(parse("").unwrap(), KeySettings::default());
        let login = |options: &str| {
            let settings = parse(&format!("--openbao https://bao:8200/ {options}")).unwrap();
            let openbao = settings.openbao.unwrap();
            assert_eq!(openbao.address, "https://bao:8200");
            openbao.login
        };
        let by_pod = login("--openbao-role zvolt --openbao-login team/k8s");
        assert!(matches!(by_pod, Login::Kubernetes { mount, .. } if mount == "team/k8s"));
        let by_role = login("--openbao-approle /etc/bao");
        assert!(matches!(by_role, Login::AppRole { mount, .. } if mount == "approle"));
        let by_token = login("--openbao-token-file /run/token");
        assert_eq!(by_token, Login::TokenFile("/run/token".into()));
    }

    #[test]
    fn rule_11_keys_do_not_cross_the_network_in_clear_text() {
        let with = |address: &str| parse(&format!("--openbao {address} --openbao-role r"));
        for good in [
            "https://bao",
            "http://127.0.0.1:8200",
            "http://[::1]:8200",
            "http://localhost:1",
        ] {
            with(good).expect(good);
        }
        for bad in [
            "http://bao:8200",
            "bao:8200",
            "ftp://bao",
            "https://bao/v1",
            "https://a@bao",
            "https://bao?x=1",
        ] {
            assert!(with(bad).is_err(), "{bad}");
        }
        for bad in [
            "--openbao https://bao",
            "--openbao-role r",
            "--openbao https://bao --openbao-role r --openbao-token-file /t",
            "--openbao https://bao --openbao-role r --openbao-transit ../sys",
            "--openbao https://bao --openbao-role r --openbao-namespace a?b",
            "--key-files relative",
            "--encrypted-port 0",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
