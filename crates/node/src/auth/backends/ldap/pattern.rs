//! Fills `${username}` and the other variables into bind names, DNs and search filters.
//!
//! Invariant: a substituted value is escaped, and is never searched for variables again.

use std::borrow::Cow;

use ldap3::{dn_escape, ldap_escape};

pub(super) const USERNAME: &str = "${username}";

/// Whether the pattern has a variable for the user name.
pub(super) fn has_user_variable(pattern: &str) -> bool {
    pattern.contains(USERNAME) || pattern.contains("${ad_user}")
}

/// Whether the pattern is a DN. Active Directory's bind names, `USER@DOMAIN` and `DOMAIN\USER`, are
/// not.
pub(super) fn is_dn(pattern: &str) -> bool {
    pattern.contains('=')
}

/// Fills a pattern for a DN or another bind name. Outside a DN, the backslash in `DOMAIN\USER` is
/// not escaped, because it is the separator.
pub(super) fn bind_name(pattern: &str, user: &str) -> String {
    substitute(pattern, |variable| match split_domain(user) {
        Some((domain, rest)) if variable == "username" && !is_dn(pattern) => {
            Some(format!("{}\\{}", dn_escape(domain), dn_escape(rest)).into())
        }
        Some(_) | None => resolve_variable(variable, user).map(dn_escape),
    })
}

/// The filter for the entry whose `attribute` equals the filled pattern.
pub(super) fn user_filter(attribute: &str, pattern: &str, user: &str) -> String {
    let value = substitute(pattern, |variable| {
        resolve_variable(variable, user).map(Cow::from)
    });
    format!("({attribute}={})", ldap_escape(value))
}

/// The filter for groups that have at least one of `members`.
pub(super) fn group_filter(pattern: &str, user: &str, members: &[String]) -> String {
    let member_filter = |dn: &String| {
        let filter = substitute(pattern, |variable| match variable {
            "user_dn" => Some(ldap_escape(dn.as_str())),
            _ => resolve_variable(variable, user).map(ldap_escape),
        });
        if filter.starts_with('(') {
            filter
        } else {
            format!("({filter})")
        }
    };

    match members {
        [only] => member_filter(only),
        _ => format!(
            "(|{})",
            members.iter().map(member_filter).collect::<String>()
        ),
    }
}

fn resolve_variable<'a>(variable: &str, user: &'a str) -> Option<&'a str> {
    let (domain, rest) = split_domain(user).unwrap_or(("", user));
    match variable {
        "username" => Some(user),
        "ad_domain" => Some(domain),
        "ad_user" => Some(rest),
        _ => None,
    }
}

/// Splits `DOMAIN\USER`. Neither part is empty, because a bind with an empty name is anonymous.
fn split_domain(user: &str) -> Option<(&str, &str)> {
    let parts = user.split_once('\\');
    parts.filter(|(domain, rest)| !domain.is_empty() && !rest.is_empty())
}

/// Replaces each `${variable}` for which `resolve_variable` has a result, and keeps the others as
/// they are.
fn substitute<'a>(
    pattern: &str,
    resolve_variable: impl Fn(&str) -> Option<Cow<'a, str>>,
) -> String {
    let mut parts = pattern.split("${");
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if let Some((variable, rest)) = part.split_once('}')
            && let Some(replacement) = resolve_variable(variable)
        {
            filled.push_str(&replacement);
            filled.push_str(rest);
        } else {
            filled.push_str("${");
            filled.push_str(part);
        }
    }
    filled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_backslash_of_a_domain_is_not_escaped() {
        for (pattern, user, expected) in [
            ("${username}", r"CORP\ada", r"CORP\ada"),
            ("${username}", r"CORP\a\da", r"CORP\a\5cda"),
            ("${username}", "cn=root", r"cn\3droot"),
            ("uid=${username},o=x", r"a\2cb", r"uid=a\5c2cb,o=x"),
            ("${ad_user}@${ad_domain}", r"CORP\ada", "ada@CORP"),
            ("${ad_user}", "CORP\\", r"CORP\5c"),
            ("${username}@x", "${ad_user}", "${ad_user}@x"),
        ] {
            assert_eq!(bind_name(pattern, user), expected);
        }
    }

    #[test]
    fn filters_escape_their_values() {
        assert_eq!(
            user_filter("mail", "${ad_user}@x", r"C\a*"),
            r"(mail=a\2a@x)"
        );
        let members = ["cn=${username}".to_owned(), "cn=(b)".to_owned()];
        assert_eq!(
            group_filter("member=${user_dn}", "ada", &members),
            r"(|(member=cn=${username})(member=cn=\28b\29))"
        );
    }
}
