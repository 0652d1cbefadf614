//! `projection` and `$project`.

use super::budget::Clock;
use super::expression::{Expression, Scope};
use super::json::{Document, Needs};
use super::path::Path;
use super::syntax::{self, invalid, needs};
use super::value::{Fields, Value, set_field};
use crate::Error;

const PATHS_MAX: usize = 1000;

pub(super) struct Projection {
    tree: Tree,
    /// Whether the tree lists the fields to keep, rather than those to remove.
    inclusive: bool,
    needs: Needs,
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
        let is_id = |(path, it): &(Path, &Value)| path.is("_id") && syntax::flag(it).is_some();
        let keeps = |(_, value): &(Path, &Value)| syntax::flag(value) != Some(false);
        let deciding = leaves
            .iter()
            .find(|leaf| !is_id(leaf))
            .or_else(|| leaves.first());
        let inclusive = deciding.is_some_and(keeps);
        let (mut tree, mut read) = (Tree::default(), Needs::default());
        if inclusive && !leaves.iter().any(|(path, _)| path.first() == "_id") {
            leaves.insert(0, (Path::field("_id"), &Value::Bool(true)));
        }
        for leaf @ (path, value) in &leaves {
            let name = path.parts().join(".");
            if keeps(leaf) != inclusive {
                if is_id(leaf) {
                    continue;
                }
                return Err(invalid(format!(
                    "{operator} cannot both include and exclude fields other than _id; remove \
                     {name:?}"
                )));
            }
            read.add(path.first());
            let node = Node::parse(value, &mut read)?;
            tree.insert(path.parts(), node).ok_or_else(|| {
                invalid(format!(
                    "{operator} has {name:?} and a path that overlaps it; remove one of them"
                ))
            })?;
        }
        Ok(Self {
            tree,
            inclusive,
            needs: if inclusive { read } else { Needs::ALL },
        })
    }

    pub(super) fn apply(&self, document: Document<'_>, clock: &Clock) -> Result<Value, Error> {
        let mut document = document.into_value(&self.needs)?;
        if !self.inclusive {
            self.tree.exclude(&mut document);
            return Ok(document);
        }
        let mut result = self.tree.include(&document).unwrap_or_default();
        self.tree
            .compute(&mut result, &mut Scope::new(&document, clock))?;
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
    let fields = syntax::object(operator, operand)?;
    if fields.is_empty() {
        return Err(needs(operator, "at least one field in each object"));
    }
    for (name, value) in fields {
        let name = format!("{prefix}{name}");
        let path = Path::parse_plain(operator, &name)?;
        if value.as_object().is_some() && !syntax::is_operator(value) {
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

    /// Adds the computed fields to what `include` kept.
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
