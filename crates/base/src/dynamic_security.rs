//! Reads the JSON file of mosquitto's dynamic security plugin.
//!
//! The file defines *clients*, which are user accounts, *groups* of clients, and *roles*, which are
//! lists of access rules. A client's own roles are tried first, and then the roles of its groups.
//! Groups, roles and the rules of a role are each sorted by descending priority.
//!
//! Invariant: an unusable entry never widens access. Such a client cannot log in, a rule that allows is
//! left out, and a rule that may deny makes the file unusable. As in mosquitto, a reference to an
//! undefined name has no effect.
//!
//! The types named `…Entry` mirror the JSON, and are resolved into [`Client`] and [`Rule`].

mod error;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::io::Read as _;
use std::path::Path;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use self::error::Error;
use crate::password::MosquittoHash;
use crate::text_file::Text;
use crate::topic_pattern::Pattern;

const FILE_BYTES_MAX: u64 = 64 << 20;

/// The prefix of a shared subscription's filter.
pub const SHARED_SUBSCRIPTION_PREFIX: &str = "$share/";

/// The content of the file.
#[derive(Default)]
pub struct DynamicSecurity {
    /// The clients, by user name.
    pub clients: BTreeMap<Vec<u8>, Client>,
    /// The operations that are allowed if no rule applies.
    pub allowed_by_default: Vec<Operation>,
    /// Describes each entry that is not applied.
    pub skipped: Vec<String>,
    /// The rules of each role.
    roles: Vec<Vec<Rule>>,
    /// The roles of each group, as indexes into `roles`.
    groups: Vec<Vec<usize>>,
    anonymous_group: Option<usize>,
}

/// A user of the file. Its roles and groups are indexes, in the order in which they are tried.
#[derive(Default)]
pub struct Client {
    pub password: Option<MosquittoHash>,
    /// The only client identifier that this user may connect with, if it is restricted.
    pub client_id: Option<String>,
    pub is_disabled: bool,
    /// Whether its entry is invalid. It cannot log in, but its sessions keep receiving messages.
    pub is_unusable: bool,
    roles: Vec<usize>,
    groups: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Send,
    Receive,
    Subscribe,
    Unsubscribe,
}

/// An ACL rule, which allows or denies one operation on the matching topics.
pub struct Rule {
    pub operation: Operation,
    pub topic: Topic,
    pub allows: bool,
}

/// What a rule applies to.
pub enum Topic {
    Pattern(Pattern),
    /// A pattern for shared subscriptions, without the prefix [`SHARED_SUBSCRIPTION_PREFIX`].
    SharedPattern(Pattern),
    /// A topic filter that must match exactly, without expanding its wildcards.
    Literal(String),
    /// Every filter with a wildcard.
    Wildcards,
}

#[derive(Deserialize)]
struct ClientEntry {
    username: String,
    clientid: Option<String>,
    #[serde(default)]
    disabled: bool,
    password: Option<String>,
    salt: Option<String>,
    iterations: Option<u32>,
    encoded_password: Option<String>,
    #[serde(default)]
    roles: Vec<Reference>,
}

#[derive(Deserialize)]
struct GroupEntry {
    groupname: String,
    #[serde(default)]
    roles: Vec<Reference>,
    #[serde(default)]
    clients: Vec<Reference>,
}

#[derive(Deserialize)]
struct RoleEntry {
    rolename: String,
    allowwildcardsubs: Option<bool>,
    #[serde(default)]
    acls: Vec<Value>,
}

#[derive(Deserialize)]
struct AclEntry {
    acltype: String,
    topic: String,
    #[serde(default)]
    priority: i64,
    #[serde(default)]
    allow: bool,
}

/// A role of a client or group, or a member of a group.
#[derive(Deserialize)]
struct Reference {
    #[serde(rename = "rolename", alias = "username")]
    name: String,
    priority: Option<i64>,
}

impl DynamicSecurity {
    /// Reads the file, or returns `None` if the path is empty. An error names the file and the
    /// entry.
    pub fn read(path: &Path) -> Result<Option<Self>, Error> {
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        let file = std::fs::File::open(path);
        let read = file.and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
        let parsed = match read {
            Ok(length) if length as u64 > FILE_BYTES_MAX => Err(Error::TooLarge),
            Ok(_) => Self::parse(&bytes),
            Err(error) => Err(Error::Unreadable(error)),
        };
        parsed
            .map(Some)
            .map_err(|error| error.within(path.display().to_string()))
    }

    /// Parses the content of the file. An error names the entry.
    pub fn parse(bytes: &[u8]) -> Result<Self, Error> {
        let text = Text::decode(bytes)
            .into_valid_text()
            .map_err(Error::Encoding)?;
        let json = serde_json::from_str(&text).map_err(Error::Json)?;
        let json = with_lowercase_keys(json);
        let sections = ["clients", "groups", "roles", "defaultaclaccess"];
        if sections.iter().all(|key| json.get(key).is_none()) {
            return Err(Error::NoSections);
        }

        let mut security = Self {
            allowed_by_default: allowed_by_default(&json)?,
            ..Self::default()
        };
        let roles = security.add_roles(&json)?;

        security.add_clients(&json, &roles)?;
        security.add_groups(&json, &roles)?;
        Ok(security)
    }

    /// The rules of a user, or of anonymous clients, in the order in which they are tried.
    pub fn rules_for_user<'a>(
        &'a self,
        client: Option<&'a Client>,
    ) -> impl Iterator<Item = &'a Rule> {
        let (direct_roles, groups) = match client {
            Some(client) => (client.roles.as_slice(), client.groups.as_slice()),
            None => (&[][..], self.anonymous_group.as_slice()),
        };
        let inherited = groups.iter().filter_map(|index| self.groups.get(*index));
        // A role that the client has in several ways is tried only at its first position.
        let mut seen = BTreeSet::new();
        direct_roles
            .iter()
            .chain(inherited.flatten())
            .filter(move |index| seen.insert(**index))
            .filter_map(|index| self.roles.get(*index))
            .flatten()
    }

    /// Adds the roles, and returns their indexes by name.
    fn add_roles(&mut self, json: &Value) -> Result<BTreeMap<String, usize>, Error> {
        let mut roles = BTreeMap::new();
        for role in parse_section::<RoleEntry>(json, "roles")? {
            let name = role.rolename.clone();
            let rules = role
                .into_rules(&mut self.skipped)
                .map_err(|error| error.within(format!("role {name:?}")))?;
            if roles.insert(name.clone(), self.roles.len()).is_some() {
                return Err(Error::DefinedTwice("role", name));
            }
            self.roles.push(rules);
        }
        Ok(roles)
    }

    fn add_clients(&mut self, json: &Value, roles: &BTreeMap<String, usize>) -> Result<(), Error> {
        for (number, entry) in (1_usize..).zip(section(json, "clients")?) {
            let name = entry.get("username").and_then(Value::as_str);
            let Some(name) = name.filter(|name| !name.is_empty()) else {
                self.skipped
                    .push(format!("entry {number} of clients has no username"));
                continue;
            };
            let client = if self.clients.contains_key(name.as_bytes()) {
                Err(Error::RepeatedClient)
            } else {
                ClientEntry::deserialize(entry)
                    .map_err(Error::Fields)
                    .and_then(|client| client.resolve(roles, &mut self.skipped))
            };
            // The name stays defined, so that nobody else can log in with it.
            let client = client.unwrap_or_else(|error| {
                self.skipped
                    .push(format!("client {name:?} cannot log in: {error}"));
                let references = entry.get("roles").map(Vec::<Reference>::deserialize);
                let references = references.and_then(Result::ok).unwrap_or_default();
                Client {
                    is_unusable: true,
                    is_disabled: entry.get("disabled") == Some(&Value::Bool(true)),
                    roles: resolve_roles(name, &references, roles, &mut Vec::new()),
                    ..Client::default()
                }
            });
            self.clients.insert(name.into(), client);
        }
        Ok(())
    }

    fn add_groups(&mut self, json: &Value, roles: &BTreeMap<String, usize>) -> Result<(), Error> {
        let mut names = BTreeMap::new();
        let mut memberships = Vec::new();
        let groups = parse_section::<GroupEntry>(json, "groups")?;
        for (index, group) in groups.iter().enumerate() {
            let name = group.groupname.as_str();
            if names.insert(name, index).is_some() {
                return Err(Error::DefinedTwice("group", name.to_owned()));
            }
            let owner = format!("group {name:?}");
            let group_roles = resolve_roles(&owner, &group.roles, roles, &mut self.skipped);
            self.groups.push(group_roles);
            for member in &group.clients {
                memberships.push((member, name, index));
            }
        }

        // A client's groups are tried by priority, and then by name.
        memberships.sort_unstable_by_key(|&(member, group_name, _)| {
            (member.priority_key(), group_name, &member.name)
        });
        for (member, name, group) in memberships {
            let user = &member.name;
            match self.clients.get_mut(user.as_bytes()) {
                Some(client) => client.groups.push(group),
                None => self
                    .skipped
                    .push(format!("group {name:?}: there is no client {user:?}")),
            }
        }

        if let Some(name) = json.get("anonymousgroup") {
            self.anonymous_group = name.as_str().and_then(|name| names.get(name)).copied();
            if self.anonymous_group.is_none() {
                self.skipped
                    .push(format!("anonymousGroup: there is no group {name}"));
            }
        }
        Ok(())
    }
}

impl fmt::Debug for DynamicSecurity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DynamicSecurity").finish_non_exhaustive()
    }
}

impl ClientEntry {
    fn resolve(
        self,
        roles: &BTreeMap<String, usize>,
        skipped: &mut Vec<String>,
    ) -> Result<Client, Error> {
        let owner = format!("client {:?}", self.username);
        // The hash may be stored in three fields. Join them in the format of a password file.
        let pbkdf2_hash = match (self.iterations, self.salt, self.password) {
            (Some(rounds), Some(salt), Some(hash)) => Some(format!("$7${rounds}${salt}${hash}")),
            _ => None,
        };
        let password = self
            .encoded_password
            .or(pbkdf2_hash)
            .map(|text| MosquittoHash::parse(&text).ok_or(Error::Password));
        Ok(Client {
            password: password.transpose()?,
            client_id: self.clientid,
            is_disabled: self.disabled,
            is_unusable: false,
            roles: resolve_roles(&owner, &self.roles, roles, skipped),
            groups: Vec::new(),
        })
    }
}

impl RoleEntry {
    /// The role's rules, in the order in which they are tried. Literals come before patterns. A rule
    /// that allows has no effect after one with the same type and topic.
    fn into_rules(self, skipped: &mut Vec<String>) -> Result<Vec<Rule>, Error> {
        let mut skip = |error| skipped.push(format!("role {:?}: {error}", self.rolename));
        let mut seen = BTreeSet::new();
        let mut acls = Vec::new();
        for entry in &self.acls {
            match AclEntry::deserialize(entry) {
                Ok(mut acl) => {
                    acl.acltype.make_ascii_lowercase();
                    if seen.insert((acl.acltype.clone(), acl.topic.clone())) || !acl.allow {
                        acls.push(acl);
                    }
                }
                Err(error) if entry.get("allow") == Some(&Value::Bool(true)) => {
                    skip(Error::Fields(error));
                }
                Err(error) => return Err(Error::Fields(error)),
            }
        }
        acls.sort_by_key(|acl| (!acl.acltype.ends_with("literal"), Reverse(acl.priority)));

        let mut rules = Vec::new();
        if self.allowwildcardsubs == Some(false) {
            rules.push(Rule {
                operation: Operation::Subscribe,
                topic: Topic::Wildcards,
                allows: false,
            });
        }
        for acl in acls {
            let allows = acl.allow;
            match acl.into_rule() {
                Ok(rule) => rules.push(rule),
                Err(error) if allows => skip(error),
                Err(error) => return Err(error),
            }
        }
        Ok(rules)
    }
}

impl AclEntry {
    fn into_rule(self) -> Result<Rule, Error> {
        let operation = match self.acltype.as_str() {
            "publishclientsend" => Operation::Send,
            "publishclientreceive" => Operation::Receive,
            "subscribeliteral" | "subscribepattern" => Operation::Subscribe,
            "unsubscribeliteral" | "unsubscribepattern" => Operation::Unsubscribe,
            other => return Err(Error::RuleType(other.to_owned())),
        };
        let topic = if self.acltype.ends_with("literal") {
            Topic::Literal(self.topic)
        } else if let Some(rest) = self.topic.strip_prefix(SHARED_SUBSCRIPTION_PREFIX) {
            Topic::SharedPattern(Pattern::from_acl(rest).map_err(Error::Topic)?)
        } else {
            Topic::Pattern(Pattern::from_acl(&self.topic).map_err(Error::Topic)?)
        };
        Ok(Rule {
            operation,
            topic,
            allows: self.allow,
        })
    }
}

impl Reference {
    /// Returns a sort key that puts the highest priority first. The default priority is -1.
    fn priority_key(&self) -> Reverse<i64> {
        Reverse(self.priority.unwrap_or(-1))
    }
}

/// The indexes of the roles that `owner` refers to, ordered by priority and then by name.
fn resolve_roles(
    owner: &str,
    references: &[Reference],
    roles: &BTreeMap<String, usize>,
    skipped: &mut Vec<String>,
) -> Vec<usize> {
    let mut sorted: Vec<_> = references
        .iter()
        .map(|role| (role.priority_key(), &role.name))
        .collect();
    sorted.sort_unstable();

    let mut indexes = Vec::new();
    for (_, name) in sorted {
        match roles.get(name) {
            Some(index) => indexes.push(*index),
            None => skipped.push(format!("{owner}: there is no role {name:?}")),
        }
    }
    indexes
}

fn allowed_by_default(json: &Value) -> Result<Vec<Operation>, Error> {
    let mut allowed = Vec::new();
    for (key, operation) in [
        ("publishClientSend", Operation::Send),
        ("publishClientReceive", Operation::Receive),
        ("subscribe", Operation::Subscribe),
        ("unsubscribe", Operation::Unsubscribe),
    ] {
        let defaults = json.get("defaultaclaccess");
        match defaults.and_then(|defaults| defaults.get(key.to_ascii_lowercase())) {
            Some(Value::Bool(true)) => allowed.push(operation),
            Some(Value::Bool(false)) | None => {}
            Some(_) => return Err(Error::DefaultAccess(key)),
        }
    }
    Ok(allowed)
}

fn section<'a>(json: &'a Value, name: &'static str) -> Result<&'a [Value], Error> {
    match json.get(name) {
        None => Ok(&[]),
        Some(Value::Array(entries)) => Ok(entries),
        Some(_) => Err(Error::NotAList(name)),
    }
}

fn parse_section<T: DeserializeOwned>(json: &Value, name: &'static str) -> Result<Vec<T>, Error> {
    let mut seen = HashSet::new();
    (1_usize..)
        .zip(section(json, name)?)
        // An exact repetition says nothing new.
        .filter(|(_, entry)| seen.insert(*entry))
        .map(|(number, entry)| {
            T::deserialize(entry)
                .map_err(|error| Error::Fields(error).within(format!("entry {number} of {name}")))
        })
        .collect()
}

/// Converts all keys to lower case and removes those of `null`, as mosquitto does. The JSON parser's
/// depth limit bounds the recursion.
fn with_lowercase_keys(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(with_lowercase_keys).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| (key.to_ascii_lowercase(), with_lowercase_keys(value)))
            .collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value,
    }
}
