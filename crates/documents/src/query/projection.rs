//! `projection`, `$project`, `$addFields` and `$replaceRoot`.

use super::budget::Clock;
use super::expression::Expression;
use super::json::{Document, Needs};
use super::path::Path;
use super::scope::Scope;
use super::syntax::{self, invalid, mismatch, needs};
use super::value::{Fields, Value, set_field};
use crate::Error;

const PATHS_MAX: usize = 1000;

pub(super) struct Projection {
    change: Change,
    needs: Needs,
}

enum Change {
    Include(Tree),
    Exclude(Tree),
    Add(Tree),
    Replace(Expression),
}

#[derive(Default)]
struct Tree {
    nodes: Vec<(String, Node)>,
    /// Whether a field is computed, at any depth.
    computes: bool,
}

enum Node {
    Listed,
    Computed(Expression),
    Nested(Tree),
}

impl Projection {
    pub(super) fn parse(operator: &str, operand: &Value) -> Result<Self, Error> {
        let mut leaves = Vec::new();
        flatten(operator, "", operand, &mut leaves)?;
        let is_empty = |it: &Value| matches!(it.as_object(), Some([]));
        if leaves.is_empty() || leaves.iter().any(|(_, it)| is_empty(it)) {
            return Err(needs(operator, "at least one field in each object"));
        }
        let is_id = |(path, it): &(Path, &Value)| path.is("_id") && syntax::flag(it).is_some();
        let keeps = |(_, value): &(Path, &Value)| syntax::flag(value) != Some(false);
        let deciding = leaves
            .iter()
            .find(|leaf| !is_id(leaf))
            .or_else(|| leaves.first());
        let inclusive = deciding.is_some_and(keeps);
        let mut tree = Tree::default();
        let mut read = Needs::default();
        if inclusive && !leaves.iter().any(|(path, _)| path.first() == "_id") {
            leaves.insert(0, (Path::field("_id"), &Value::Bool(true)));
        }
        for leaf @ (path, value) in &leaves {
            if keeps(leaf) != inclusive {
                if is_id(leaf) {
                    continue;
                }
                return Err(invalid(format!(
                    "{operator} cannot both include and exclude fields other than _id; remove {:?}",
                    path.parts().join(".")
                )));
            }
            read.add(path.first());
            tree.add(operator, path, Node::parse(value, &mut read)?)?;
        }
        let (change, needs) = if inclusive {
            (Change::Include(tree), read)
        } else {
            (Change::Exclude(tree), Needs::ALL)
        };
        Ok(Self { change, needs })
    }

    pub(super) fn adding(operator: &str, operand: &Value) -> Result<Self, Error> {
        let mut leaves = Vec::new();
        let mut tree = Tree::default();
        flatten(operator, "", operand, &mut leaves)?;
        for (path, value) in leaves {
            tree.add(operator, &path, Node::Computed(Expression::parse(value)?))?;
        }
        let change = Change::Add(tree);
        let needs = Needs::ALL;
        Ok(Self { change, needs })
    }

    pub(super) fn replacing(root: Expression) -> Self {
        let mut needs = Needs::default();
        root.add_needs(&mut needs);
        let change = Change::Replace(root);
        Self { change, needs }
    }

    pub(super) fn apply(&self, document: Document<'_>, clock: &Clock) -> Result<Value, Error> {
        let mut document = document.into_value(&self.needs)?;
        let mut scope = Scope::new(&document, clock);
        let (tree, mut result) = match &self.change {
            Change::Include(tree) => (tree, tree.include(&document).unwrap_or_default()),
            // The copy is counted, so that several stages cannot add more than one may.
            Change::Add(tree) => (tree, scope.evaluate_or_null(&Expression::Root)?),
            Change::Exclude(tree) => {
                tree.exclude(&mut document);
                return Ok(document);
            }
            Change::Replace(root) => {
                let root = scope.evaluate_or_null(root)?;
                if root.as_object().is_none() {
                    return Err(mismatch("$replaceRoot", "an object", &root));
                }
                return Ok(root);
            }
        };
        tree.compute(&mut result, &mut scope)?;
        Ok(result)
    }
}

/// Turns nested objects into dotted paths.
fn flatten<'a>(
    operator: &str,
    prefix: &str,
    operand: &'a Value,
    leaves: &mut Vec<(Path, &'a Value)>,
) -> Result<(), Error> {
    for (name, value) in syntax::object(operator, operand)? {
        let name = format!("{prefix}{name}");
        let path = Path::parse_plain(operator, &name)?;
        if matches!(value.as_object(), Some([_, ..])) && !syntax::is_operator(value) {
            flatten(operator, &format!("{name}."), value, leaves)?;
        } else if leaves.len() < PATHS_MAX {
            leaves.push((path, value));
        } else {
            return Err(needs(operator, "at most 1000 fields"));
        }
    }
    Ok(())
}

impl Node {
    fn parse(value: &Value, needs: &mut Needs) -> Result<Self, Error> {
        if syntax::flag(value).is_some() {
            return Ok(Self::Listed);
        }
        let expression = Expression::parse(value)?;
        expression.add_needs(needs);
        Ok(Self::Computed(expression))
    }
}

impl Tree {
    fn get(&self, name: &str) -> Option<&Node> {
        self.nodes
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, it)| it)
    }

    fn add(&mut self, operator: &str, path: &Path, node: Node) -> Result<(), Error> {
        self.insert(path.parts(), node).ok_or_else(|| {
            invalid(format!(
                "{operator} has {:?} and a path that overlaps it; remove one of them",
                path.parts().join(".")
            ))
        })
    }

    /// Returns `None` if the path overlaps another.
    fn insert(&mut self, parts: &[String], node: Node) -> Option<()> {
        let (part, rest) = parts.split_first()?;
        self.computes |= matches!(node, Node::Computed(_));
        match self.nodes.iter_mut().find(|(key, _)| key == part) {
            Some((_, Node::Nested(tree))) => tree.insert(rest, node)?,
            Some(_) => return None,
            None if rest.is_empty() => self.nodes.push((part.clone(), node)),
            None => {
                let mut tree = Self::default();
                tree.insert(rest, node)?;
                self.nodes.push((part.clone(), Node::Nested(tree)));
            }
        }
        Some(())
    }

    fn exclude(&self, value: &mut Value) {
        if let Value::Array(items) = value {
            for item in items {
                self.exclude(item);
            }
        } else if let Value::Object(fields) = value {
            fields.retain_mut(|(name, value)| {
                let node = self.get(name);
                if let Some(Node::Nested(tree)) = node {
                    tree.exclude(value);
                }
                !matches!(node, Some(Node::Listed))
            });
        }
    }

    fn include(&self, value: &Value) -> Option<Value> {
        if let Value::Array(items) = value {
            // `compute` turns an element without fields into an object.
            let placeholder = || self.computes.then_some(Value::Null);
            let items = items
                .iter()
                .filter_map(|item| self.include(item).or_else(placeholder));
            return Some(Value::Array(items.collect()));
        }
        let kept = self.nodes.iter().filter_map(|(name, node)| {
            let value = match node {
                Node::Listed => value.get(name)?.clone(),
                Node::Nested(tree) => tree.include(value.get(name)?)?,
                Node::Computed(_) => return None,
            };
            Some((name.clone(), value))
        });
        value.as_object().map(|_| Value::Object(kept.collect()))
    }

    /// Adds the computed fields to a document, or to what `include` kept of it.
    fn compute(&self, value: &mut Value, scope: &mut Scope<'_>) -> Result<(), Error> {
        if let Value::Array(items) = value {
            return items.iter_mut().try_for_each(|it| self.compute(it, scope));
        }
        let mut fields = if let Value::Object(fields) = value {
            std::mem::take(fields)
        } else {
            Fields::new()
        };
        for (name, node) in &self.nodes {
            let computed = match node {
                Node::Computed(expression) => scope.evaluate(expression)?,
                Node::Nested(tree) if tree.computes => {
                    let kept = fields.iter_mut().find(|(key, _)| key == name);
                    let mut nested = kept.map(|(_, it)| std::mem::take(it)).unwrap_or_default();
                    tree.compute(&mut nested, scope)?;
                    Some(nested)
                }
                Node::Listed | Node::Nested(_) => continue,
            };
            scope.charge(name.len())?;
            set_field(&mut fields, name, computed);
        }
        *value = Value::Object(fields);
        Ok(())
    }
}
