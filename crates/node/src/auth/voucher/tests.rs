use std::net::Ipv4Addr;

use menzil_base::Secret;
use menzil_base::config::{self, Settings};
use menzil_base::password::{PasswordHash, StoredPassword};

use super::*;
use crate::auth::access::{self, PermissionCheck, Right, Subject};
use crate::auth::backends::scopes;
use crate::metadata::catalog::{self, Catalog, Expression, Permission};

const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const AWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// What one node knows about logins.
struct Member {
    users: Arc<Users>,
    backends: Backends,
    clock: Clock,
}

impl Member {
    fn new(settings: &Settings, catalog: Catalog) -> Self {
        let users = Arc::new(Users::new(settings).unwrap());
        users.catalog.install_recovered(catalog);
        Self {
            backends: Backends::new(settings, &users).unwrap(),
            users,
            clock: Clock::start(),
        }
    }

    fn of(catalog: Catalog) -> Self {
        Self::new(&Settings::default(), catalog)
    }

    fn verifier(&self) -> Verifier<'_> {
        Verifier {
            users: &self.users,
            backends: &self.backends,
            clock: &self.clock,
        }
    }

    fn log_in(&self, user: &str) -> Vec<u8> {
        let identity =
            access::authenticated_identity(&self.users, user.as_bytes(), HERE, Protocol::Mqtt)
                .unwrap();
        self.verifier().issue(&identity).unwrap()
    }

    fn redeem(&self, voucher: &[u8], protocol: Protocol) -> Result<Identity, VoucherError> {
        self.verifier().redeem(voucher, HERE, protocol)
    }
}

/// A catalog with the user `ada`, who may read the queues that match `read`.
fn catalog(serial: u8, read: &str) -> Catalog {
    let mut catalog = Catalog::default();
    let user = catalog::User {
        password: StoredPassword::Sha256(vec![serial; 36]),
        serial: [serial; 8],
        tags: Vec::new(),
    };
    catalog.users.set(["ada".into()], user);
    let permission = Permission {
        read: Expression::new(read),
        ..Permission::full_access()
    };
    let key = ["ada".into(), "/".into()];
    catalog.permissions.set(key, Some(permission));
    catalog
}

fn may_read(identity: &Identity, queue: &str) -> bool {
    identity.try_check_permission(PermissionCheck {
        subject: Subject::Queue(queue.as_bytes(), Right::Read),
        ..PermissionCheck::virtual_host(b"/")
    })
}

#[test]
fn an_internal_user_gets_its_current_permissions_even_after_a_new_password() {
    let voucher = Member::of(catalog(1, "^a$")).log_in("ada");
    let next = Member::of(catalog(2, "^b$"));
    for protocol in [Protocol::Amqp, Protocol::Mqtt] {
        let identity = next.redeem(&voucher, protocol).unwrap();
        assert!(may_read(&identity, "b") && !may_read(&identity, "a"));
        assert_eq!(
            identity.password_fingerprint,
            next.users.password_fingerprint(b"ada")
        );
    }
}

#[test]
fn a_deleted_user_is_refused_even_if_it_was_created_again() {
    let voucher = Member::of(catalog(1, ".*")).log_in("ada");
    let mut recreated = catalog(1, ".*");
    recreated.deleted_users.set(["ada".into()], 7);
    for catalog in [Catalog::default(), recreated.clone()] {
        let refusal = Member::of(catalog).redeem(&voucher, Protocol::Amqp);
        assert_eq!(refusal.unwrap_err().to_string(), "user 'ada' is deleted");
    }
    let voucher = Member::of(recreated.clone()).log_in("ada");
    let next = Member::of(recreated);
    assert!(next.redeem(&voucher, Protocol::Amqp).is_ok());
}

#[test]
fn a_loopback_user_is_refused_at_another_address() {
    let member = Member::of(Catalog::default());
    let voucher = member.log_in("guest");
    assert!(member.redeem(&voucher, Protocol::Amqp).is_ok());
    let refusal = member.verifier().redeem(&voucher, AWAY, Protocol::Amqp);
    assert!(refusal.unwrap_err().to_string().contains("loopback only"));
}

#[test]
fn another_password_in_the_settings_closes_only_mqtt_clients() {
    let with_password = |password: &str| {
        let user = config::User {
            password_hash: PasswordHash::of(&Secret::new(password)).unwrap(),
            scram_sha_256: None,
            mqtt_only: false,
            tags: Vec::new(),
        };
        let mut settings = Settings::default();
        settings.users.insert("bob".to_owned(), user);
        settings
    };
    let old = with_password("old");
    let new = with_password("new");
    let voucher = Member::new(&old, Catalog::default()).log_in("bob");
    let [same, other] = [&old, &new].map(|settings| Member::new(settings, Catalog::default()));
    assert!(same.redeem(&voucher, Protocol::Mqtt).is_ok());
    assert!(other.redeem(&voucher, Protocol::Amqp).is_ok());
    let refusal = other
        .redeem(&voucher, Protocol::Mqtt)
        .unwrap_err()
        .to_string();
    assert!(refusal.contains("another password hash"));
}

#[test]
fn scopes_and_their_expiry_continue_where_their_backend_is_configured() {
    let mut settings = Settings {
        auth_backends: vec!["oauth2".to_owned()],
        ..Settings::default()
    };
    settings.oauth2.resource_server_id = Some("menzil".to_owned());
    settings.oauth2.jwks_uri = Some("https://127.0.0.1:1/keys".to_owned());
    let [first, mut next] = [(); 2].map(|()| Member::new(&settings, Catalog::default()));
    next.clock.advance_to(first.clock.now_ms() + 36_000_000);
    let granted = ["read:%2F/q-{sub}", "tag:monitoring"];
    let mut identity = scopes::identity("app".into(), &granted, &|_| Some("*".to_owned()));
    identity.expires_at_ms = Some(first.clock.now_ms() + 3_600_000);
    let voucher = first.verifier().issue(&identity).unwrap();

    let resumed = next.redeem(&voucher, Protocol::Amqp).unwrap();
    assert!(may_read(&resumed, "q-*") && !may_read(&resumed, "q-other"));
    assert_eq!(
        (&resumed.tags, resumed.password_fingerprint),
        (&identity.tags, None)
    );
    let left_ms = resumed.expires_at_ms.unwrap() - next.clock.now_ms();
    assert!((3_000_000..4_000_000).contains(&left_ms));

    let without = Member::of(Catalog::default()).redeem(&voucher, Protocol::Amqp);
    assert_eq!(without.unwrap_err().to_string(), UNREADABLE);
    identity.expires_at_ms = Some(first.clock.now_ms() - 60_000);
    let expired = next.redeem(&first.verifier().issue(&identity).unwrap(), Protocol::Amqp);
    assert_eq!(expired.unwrap_err().to_string(), "credential expired");
}

#[test]
fn clients_without_a_user_stay_what_they_were() {
    let member = Member::of(catalog(1, "^a$"));
    let unverified = Identity {
        unverified_name: Some("ada".into()),
        listener_scope: "edge".into(),
        ..access::anonymous_identity(&member.users, "anonymous".into(), false)
    };
    let certified = access::certificate_identity(&member.users, &"device".into());
    for identity in [unverified, certified] {
        let voucher = member.verifier().issue(&identity).unwrap();
        let resumed = member.redeem(&voucher, Protocol::Mqtt).unwrap();
        assert!(resumed.is_interchangeable_with(&identity));
    }
}

#[test]
fn the_owner_gets_no_voucher_and_a_damaged_one_is_refused() {
    let member = Member::of(catalog(1, ".*"));
    assert_eq!(member.verifier().issue(&Identity::data_dir_owner()), None);
    let voucher = member.log_in("ada");
    let later_version = [&[VERSION + 1], &voucher[1..]].concat();
    let cut = (0..voucher.len()).map(|length| &voucher[..length]);
    for damaged in cut.chain([&later_version[..]]) {
        let refusal = member.redeem(damaged, Protocol::Amqp);
        assert_eq!(refusal.unwrap_err().to_string(), UNREADABLE);
    }
}
