//! The public paths and signatures of release 0.1.0. Most are re-exports, which the compiler would
//! otherwise let a move break.

use std::path::{Path, PathBuf};

#[expect(unused_imports, reason = "that they resolve is the test")]
use menzil_server::config::{
    Access, Address, Anonymous, AuthHttpSettings, Flag, LdapSettings, LogFormat, LogLevel,
    LoginFrom, Network, OAuth2Settings, Redirect, SanType, SessionLimit, SharedStrategy, Size,
    TopicRule, Translation, Unanswered, User, Watermark, users_to_toml,
};
use menzil_server::config::{ConfigError, Settings, Sources, load};
use menzil_server::explain::{Answer, Question, of_definitions};
use menzil_server::log::{self, Field, Loggable};
use menzil_server::{
    EXIT_STORAGE, Hashing, LoginRefused, PasswordHash, Ready, ScramKeys, Secret, Server,
    StartError, Users, format_advice, stats_socket,
};

#[tokio::test]
async fn a_program_written_against_it_compiles_and_runs() {
    let _: fn(&Sources) -> Result<Settings, ConfigError> = load;
    let _: fn(Settings) -> Result<Server, StartError> = Server::start;
    let _ = |server: Server, sources| server.run(sources, |_: &Ready| ());
    let _: fn(&[u8], &Question) -> Result<Answer, String> = of_definitions;
    let _: fn(&Secret) -> Result<PasswordHash, String> = PasswordHash::of;
    let _: fn(&Secret) -> Result<ScramKeys, String> = ScramKeys::of;
    let _ = |error| -> Option<String> { format_advice(Path::new(""), error) };
    let _: fn(&Settings) -> Result<(), String> = log::init;
    let _: [fn(&str, &[Field<'_>]); 4] = [log::error, log::warn, log::info, log::debug];
    let _: (fn(), &dyn Loggable) = (log::flush, &"text");

    let settings = Settings::default();
    assert_eq!(
        (settings.password_hashing, EXIT_STORAGE),
        (Hashing::Argon2id, 70)
    );
    assert_eq!(stats_socket(Path::new("d")), PathBuf::from("d/menzil.sock"));
    let users = Users::new(&settings).unwrap();
    let refused = users.login(b"guest", Secret::new("wrong"), [127, 0, 0, 1].into());
    assert_eq!(refused.await, Err(LoginRefused::Credentials));
}

/// Programs may match these enums without a wildcard, so they cannot get new variants.
const _: () = {
    let _ = |(Translation::Reversible | Translation::Plain)| ();
    let _ = |(Unanswered::Close | Unanswered::Silent)| ();
    let _ = |(Anonymous::Never | Anonymous::Loopback | Anonymous::Always)| ();
    let _ = |(LogFormat::Text | LogFormat::Json)| ();
};
