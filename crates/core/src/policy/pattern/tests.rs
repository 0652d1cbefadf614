use super::*;

fn matches(pattern: &str, name: &str) -> bool {
    Pattern::new(pattern.as_bytes())
        .unwrap()
        .is_match(name.as_bytes())
}

#[test]
fn a_pattern_matches_anywhere_unless_anchored() {
    assert!(matches("rder", "orders"));
    assert!(!matches("^rder", "orders"));
    assert!(matches("^orders\\.(eu|us)$", "orders.eu"));
    assert!(!matches("^orders\\.(eu|us)$", "orders.eu.old"));
    for all in ["", ".*", "^", "^.*"] {
        assert!(matches(all, "anything") && matches(all, ""));
    }
    assert!(!matches("^$", "a"));
    assert!(matches("(?i)ORDERS", "orders"));
    assert!(matches("^[[:alpha:]]+$", "orders"));
}

#[test]
fn leading_look_ahead_is_supported() {
    let pattern = "^(?!amq\\.)";
    assert!(matches(pattern, "orders") && !matches(pattern, "amq.gen-1"));
    let pattern = "^(?!amq\\.|tmp[)|]).*\\.work$";
    assert!(matches(pattern, "a.work") && !matches(pattern, "a.play"));
    assert!(!matches(pattern, "amq.work") && !matches(pattern, "tmp|.work"));
    assert!(matches(pattern, "tmp.work"));
    let pattern = "^(?=eu)(eu\\.a|us\\.a)";
    assert!(matches(pattern, "eu.a") && !matches(pattern, "us.a"));
    // The look-ahead does not apply to the second alternative.
    assert!(matches("^(?!a)b|c", "ac") && !matches("^(?!a)b|c", "ab"));
}

#[test]
fn names_are_bytes() {
    assert!(matches("^..$", "é"));
    assert!(matches("^é$", "é"));
    assert!(Pattern::new(b"^.$").unwrap().is_match(b"\xff"));
}

#[test]
fn invalid_or_oversized_patterns_are_refused() {
    for wrong in ["[a", "(a", "a{9999}{9999}", "*", "(?<=a+)b", "\\1"] {
        assert!(Pattern::new(wrong.as_bytes()).is_err(), "{wrong}");
    }
}

/// Each line has a pattern, names and what RabbitMQ's engine answers. The table is written by
/// `tests/differential/pattern_table.py`.
#[test]
fn patterns_match_as_in_rabbitmq() {
    let table = include_str!("table.txt");
    let mut lines = table.lines().filter(|line| !line.starts_with('#'));
    let names: Vec<_> = lines
        .next()
        .unwrap()
        .split('\t')
        .map(percent_decode)
        .collect();
    let mut count = 0;
    for line in lines {
        let (expected, text) = line.split_once('\t').unwrap();
        let pattern = Pattern::new(text.as_bytes()).unwrap_or_else(|why| panic!("{text}: {why}"));
        assert_eq!(expected.len(), names.len());
        for (name, expected) in names.iter().zip(expected.chars()) {
            let shown = name.escape_ascii();
            let found = pattern.try_match(name);
            assert_eq!(found, Some(expected == '1'), "{text} on {shown}");
        }
        count += 1;
    }
    assert!(count > 100);
}

/// Decodes `%XX`.
fn percent_decode(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap().as_bytes().to_vec();
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
        bytes.extend(&part.as_bytes()[2..]);
    }
    bytes
}

#[test]
fn unsupported_constructs_are_refused_by_name() {
    for (pattern, reason) in [
        ("^(a(?R)?b)$", "recursion"),
        ("(a)(?1)", "recursion"),
        (r"(a)\g<1>", "recursion"),
        ("(a)?(?(1)b|c)", "conditional"),
        ("(?|(a)|(b))", "branch reset"),
        ("(*UTF8)^.$", "(*"),
        (r"\X", r"\X"),
        (r"\p{Greek}", "Greek"),
        (r"(\1a)", "backreference"),
        ("(?<=a+)b", "fixed length"),
        ("(?=a)((b{100}){100}){100}", "too large"),
        (&format!("{}{}", "(".repeat(500), ")".repeat(500)), "nested"),
    ] {
        let why = Pattern::new(pattern.as_bytes()).unwrap_err();
        assert!(why.contains(reason), "{pattern}: {why}");
    }
}

#[test]
fn patterns_that_only_the_first_release_accepted_still_work() {
    for (pattern, yes, no) in [
        (r"^\u0041$", "A", "u0041"),
        (r".*(?<!\.(dlq|error))$", "a.work", "a.error"),
        ("^a**$", "aa", "ab"),
        ("(?u)^a", "a", "b"),
        ("^(?P<a.b>x)", "x", "y"),
    ] {
        assert!(matches(pattern, yes) && !matches(pattern, no), "{pattern}");
    }
    assert!(Pattern::stored(b"(?R)^a$").is_match(b"a"));
}

#[test]
fn only_patterns_that_need_it_use_the_backtracking_engine() {
    let backtracks = |text: &str| Pattern::new(text.as_bytes()).unwrap().needs_backtracking();
    assert!(!backtracks(r"(?i)^(\Qa.b\E|\p{L}+)\h*$") && !backtracks("^(a+)+$"));
    assert!(backtracks("a(?!b)") && backtracks(r"(a)\1") && backtracks("a++"));
}

#[test]
fn a_match_that_exceeds_the_limit_has_no_result() {
    let name = [b'a'; 255];
    // The second pattern succeeds without a failed branch, after a number of steps that is
    // polynomial in the length of the name.
    for text in ["^(a|aa)+(?<!a)$", "^(?:(?=(?:(?=(?:(?=a)a)*)a)*)a)*$"] {
        let pattern = Pattern::new(text.as_bytes()).unwrap();
        assert_eq!(pattern.try_match(&name), None, "{text}");
        assert!(!pattern.is_match(&name));
        assert!(pattern.try_match(b"aaaa").is_some());
    }
}

#[test]
fn usual_patterns_stay_within_the_limit_on_the_longest_names() {
    let name = format!("{}_error", "a".repeat(249));
    for text in [
        r".*(?<!_error)$",
        r".+(?<!_error)$",
        r"^((?!_error).)+$",
        r"^(?!amq\.)(?!.*_error$).*",
        r"(?!amq\.).*x$",
        r"^(.*)\.\1$",
        r".*\berror\b.*",
    ] {
        let pattern = Pattern::new(text.as_bytes()).unwrap();
        assert_eq!(pattern.try_match(name.as_bytes()), Some(false), "{text}");
    }
}
