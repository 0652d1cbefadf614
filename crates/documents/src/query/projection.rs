//! Reshapes documents for `projection`, `$project`, `$addFields` and `$replaceRoot`.

use super::budget::QueryDeadline;
use super::expression::Expression;
use super::json::{Document, NeededFields};
use super::path::Path;
use super::scope::Scope;
use super::syntax::{self, invalid_query, operand_error, type_error};
use super::value::{Fields, Value, set_field};
use crate::Error;

const PATHS_MAX: usize = 1000;

pub(super) struct Projection {
    change: Change,
    /// The top-level fields that must be parsed from each document.
    needed_fields: NeededFields,
}

enum Change {
    Include(PathTree),
    Exclude(PathTree),
    Add(PathTree),
    Replace(Expression),
}

/// The paths of a projection, with one level for each part.
#[derive(Default)]
struct PathTree {
    nodes: Vec<(String, Node)>,
    /// Whether a field is computed, at any depth.
    has_computed_fields: bool,
}

enum Node {
    /// A field that is named with a flag such as 1 or 0, to include or exclude it.
    Listed,
    Computed(Expression),
    Nested(PathTree),
}

/// One dotted path of a projection, with its flag or expression.
struct Leaf<'a> {
    path: Path,
    value: &'a Value,
}

impl Leaf<'_> {
    fn is_empty_object(&self) -> bool {
        matches!(self.value.as_object(), Some([]))
    }

    fn is_id_flag(&self) -> bool {
        self.path.is_field("_id") && syntax::parse_flag(self.value).is_some()
    }

    fn is_included(&self) -> bool {
        syntax::parse_flag(self.value) != Some(false)
    }
}

impl Projection {
    pub(super) fn parse(operator: &str, operand: &Value) -> Result<Self, Error> {
        let mut leaves = Vec::new();
        flatten(operator, "", operand, &mut leaves)?;
        if leaves.is_empty() || leaves.iter().any(Leaf::is_empty_object) {
            return Err(operand_error(operator, "at least one field in each object"));
        }

        // The first field other than `_id` decides whether the listed fields are included or
        // excluded.
        let is_inclusion = leaves
            .iter()
            .find(|leaf| !leaf.is_id_flag())
            .or_else(|| leaves.first())
            .is_some_and(Leaf::is_included);
        // `_id` is included unless the projection mentions it.
        if is_inclusion && !leaves.iter().any(|leaf| leaf.path.first() == "_id") {
            leaves.insert(
                0,
                Leaf {
                    path: Path::from_field("_id"),
                    value: &Value::Bool(true),
                },
            );
        }

        Self::from_leaves(operator, &leaves, is_inclusion)
    }

    /// Builds a projection that either includes or excludes the paths in `leaves`.
    fn from_leaves(operator: &str, leaves: &[Leaf<'_>], is_inclusion: bool) -> Result<Self, Error> {
        let mut tree = PathTree::default();
        let mut read_fields = NeededFields::default();
        for leaf in leaves {
            let Leaf { path, value } = leaf;
            if leaf.is_included() != is_inclusion {
                // Only `_id` may have the opposite flag. Omitting it from the tree has that effect.
                if leaf.is_id_flag() {
                    continue;
                }
                return Err(invalid_query(format!(
                    "{operator} cannot both include and exclude fields other than _id; remove {:?}",
                    path.parts().join(".")
                )));
            }
            read_fields.add(path.first());
            tree.add(operator, path, Node::parse(value, &mut read_fields)?)?;
        }
        let (change, needed_fields) = if is_inclusion {
            (Change::Include(tree), read_fields)
        } else {
            (Change::Exclude(tree), NeededFields::ALL)
        };
        Ok(Self {
            change,
            needed_fields,
        })
    }

    /// Parses `$addFields` or `$set`.
    pub(super) fn parse_add_fields(operator: &str, operand: &Value) -> Result<Self, Error> {
        let mut leaves = Vec::new();
        let mut tree = PathTree::default();
        flatten(operator, "", operand, &mut leaves)?;
        for Leaf { path, value } in leaves {
            tree.add(operator, &path, Node::Computed(Expression::parse(value)?))?;
        }
        Ok(Self {
            change: Change::Add(tree),
            needed_fields: NeededFields::ALL,
        })
    }

    pub(super) fn parse_unset(operand: &Value) -> Result<Self, Error> {
        let excluded = operand
            .as_list()
            .iter()
            .map(|path| Some((path.as_str()?.to_owned(), Value::Bool(false))))
            .collect::<Option<Fields>>()
            .filter(|fields| !fields.is_empty())
            .ok_or_else(|| operand_error("$unset", "a path, or an array of one or more paths"))?;
        Self::parse("$unset", &Value::Object(excluded))
    }

    /// Creates the projection of `$replaceRoot` or `$replaceWith`.
    pub(super) fn replace_root(root: Expression) -> Self {
        let mut needed_fields = NeededFields::default();
        root.add_needed_fields(&mut needed_fields);
        Self {
            change: Change::Replace(root),
            needed_fields,
        }
    }

    pub(super) fn apply(
        &self,
        document: Document<'_>,
        deadline: &QueryDeadline,
    ) -> Result<Value, Error> {
        let mut document = document.into_value(&self.needed_fields)?;
        let mut scope = Scope::new(&document, deadline);
        let (tree, mut result) = match &self.change {
            Change::Include(tree) => (tree, tree.include(&document).unwrap_or_default()),
            // The copy counts towards the size limit, so that a chain of stages cannot exceed it.
            Change::Add(tree) => (tree, scope.evaluate_or_null(&Expression::Root)?),
            Change::Exclude(tree) => {
                tree.exclude(&mut document);
                return Ok(document);
            }
            Change::Replace(root) => {
                let root = scope.evaluate_or_null(root)?;
                if root.as_object().is_none() {
                    return Err(type_error("$replaceRoot", "an object", &root));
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
    leaves: &mut Vec<Leaf<'a>>,
) -> Result<(), Error> {
    for (name, value) in syntax::require_object(operator, operand)? {
        let name = format!("{prefix}{name}");
        let path = Path::parse_plain(operator, &name)?;
        let has_fields = matches!(value.as_object(), Some([_, ..]));
        if has_fields && !syntax::is_operator(value) {
            flatten(operator, &format!("{name}."), value, leaves)?;
        } else if leaves.len() < PATHS_MAX {
            leaves.push(Leaf { path, value });
        } else {
            return Err(operand_error(operator, "at most 1000 fields"));
        }
    }
    Ok(())
}

impl Node {
    fn parse(value: &Value, needed_fields: &mut NeededFields) -> Result<Self, Error> {
        if syntax::parse_flag(value).is_some() {
            return Ok(Self::Listed);
        }
        let expression = Expression::parse(value)?;
        expression.add_needed_fields(needed_fields);
        Ok(Self::Computed(expression))
    }
}

impl PathTree {
    fn get(&self, name: &str) -> Option<&Node> {
        self.nodes
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, node)| node)
    }

    fn add(&mut self, operator: &str, path: &Path, node: Node) -> Result<(), Error> {
        self.insert(path.parts(), node).ok_or_else(|| {
            invalid_query(format!(
                "{operator} has {:?} and a path that overlaps it; remove one of them",
                path.parts().join(".")
            ))
        })
    }

    /// Inserts a node at a path. Returns `None` if the path overlaps another.
    fn insert(&mut self, parts: &[String], node: Node) -> Option<()> {
        let (part, rest) = parts.split_first()?;
        self.has_computed_fields |= matches!(node, Node::Computed(_));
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

    /// Returns the listed fields of an object or an array, and `None` for any other value.
    fn include(&self, value: &Value) -> Option<Value> {
        if let Value::Array(items) = value {
            // If fields are computed, keep a null in place of a scalar element. `compute` later
            // replaces it by an object.
            let placeholder = || self.has_computed_fields.then_some(Value::Null);
            let items = items
                .iter()
                .filter_map(|item| self.include(item).or_else(placeholder));
            return Some(Value::Array(items.collect()));
        }
        if !matches!(value, Value::Object(_)) {
            return None;
        }
        let included = self.nodes.iter().filter_map(|(name, node)| {
            let value = match node {
                Node::Listed => value.get(name)?.clone(),
                Node::Nested(tree) => tree.include(value.get(name)?)?,
                Node::Computed(_) => return None,
            };
            Some((name.clone(), value))
        });
        Some(Value::Object(included.collect()))
    }

    /// Adds the computed fields to a document, or to what `include` kept of it.
    fn compute(&self, value: &mut Value, scope: &mut Scope<'_>) -> Result<(), Error> {
        if let Value::Array(items) = value {
            return items
                .iter_mut()
                .try_for_each(|value| self.compute(value, scope));
        }
        let mut fields = if let Value::Object(fields) = value {
            std::mem::take(fields)
        } else {
            Fields::new()
        };
        for (name, node) in &self.nodes {
            let computed = match node {
                Node::Computed(expression) => scope.evaluate(expression)?,
                Node::Nested(tree) if tree.has_computed_fields => {
                    let included = fields.iter_mut().find(|(key, _)| key == name);
                    let mut nested = included.map_or_default(|(_, value)| std::mem::take(value));
                    tree.compute(&mut nested, scope)?;
                    Some(nested)
                }
                Node::Listed | Node::Nested(_) => continue,
            };
            scope.track_memory(name.len())?;
            set_field(&mut fields, name, computed);
        }
        *value = Value::Object(fields);
        Ok(())
    }
}
