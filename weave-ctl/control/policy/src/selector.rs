//! Label selectors of Kubernetes.

use std::collections::BTreeSet;
use std::fmt;

use crate::field::{Field, InvalidField};
use crate::workload::{Labels, Workload, check_key, check_value};

/// Conditions on labels, all of which must be met. The empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Selector(pub(crate) Vec<Requirement>);

/// Whether a selector selects a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum SelectorMatch {
    No,
    /// The result depends on labels that the container may have inherited from its image.
    Maybe,
    Yes,
}

/// Condition on one label.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Requirement {
    pub(crate) key: String,
    /// Accepted values of the label. Empty means any value.
    values: BTreeSet<String>,
    is_negated: bool,
}

impl Selector {
    /// Returns the selector for one label with one value.
    pub(crate) fn equal(key: &str, value: &str) -> Self {
        Self(vec![Requirement {
            key: key.to_owned(),
            values: [value.to_owned()].into(),
            is_negated: false,
        }])
    }

    /// Reads a `LabelSelector`; a missing one matches everything.
    pub(crate) fn parse(field: &Field<'_>) -> Result<Self, InvalidField> {
        let [labels, expressions] = field.fields(["matchLabels", "matchExpressions"])?;
        let labels = labels.labels()?;
        let mut all: Vec<Requirement> = labels
            .iter()
            .flat_map(|(key, value)| Self::equal(key, value).0)
            .collect();
        all.extend(expressions.list(Requirement::parse)?);
        Ok(Self(all))
    }

    /// Returns the conditions that the labels do not meet.
    pub(crate) fn unmet<'a>(&'a self, labels: &'a Labels) -> impl Iterator<Item = &'a Requirement> {
        self.0
            .iter()
            .filter(|requirement| !requirement.matches(labels))
    }

    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        self.unmet(labels).next().is_none()
    }

    /// Evaluates each condition without and with the labels of the container's image.
    pub(crate) fn selects(&self, workload: &Workload) -> SelectorMatch {
        let own = &workload.labels;
        let inherited = &workload.inherited.labels;

        self.0
            .iter()
            .map(|requirement| {
                let is_met = requirement.matches(own);
                if inherited.contains_key(&requirement.key)
                    && requirement.matches(inherited) != is_met
                {
                    SelectorMatch::Maybe
                } else if is_met {
                    SelectorMatch::Yes
                } else {
                    SelectorMatch::No
                }
            })
            .min()
            .unwrap_or(SelectorMatch::Yes)
    }
}

/// Operator of an item of `matchExpressions`.
#[derive(Debug, Clone, Copy)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

impl Requirement {
    fn parse(field: &Field<'_>) -> Result<Self, InvalidField> {
        let [key, operator, values] = field.fields(["key", "operator", "values"])?;
        let operator = operator.one_of(&[
            ("In", Operator::In),
            ("NotIn", Operator::NotIn),
            ("Exists", Operator::Exists),
            ("DoesNotExist", Operator::DoesNotExist),
        ])?;
        let has_values = matches!(operator, Operator::In | Operator::NotIn);
        let is_negated = matches!(operator, Operator::NotIn | Operator::DoesNotExist);

        let given = values.list(|value| value.validated_text(check_value))?;
        if given.is_empty() == has_values {
            return Err(
                values.invalid("In and NotIn need values; Exists and DoesNotExist take none")
            );
        }

        Ok(Self {
            key: key.validated_text(check_key)?,
            values: given.into_iter().collect(),
            is_negated,
        })
    }

    fn matches(&self, labels: &Labels) -> bool {
        let is_listed = labels
            .get(&self.key)
            .is_some_and(|value| self.values.is_empty() || self.values.contains(value));
        is_listed != self.is_negated
    }

    /// Returns `VALUE` if this condition is `key=VALUE`, and `None` for any other condition.
    pub(crate) fn required_value(&self, key: &str) -> Option<&String> {
        if self.key == key && self.values.len() == 1 && !self.is_negated {
            self.values.first()
        } else {
            None
        }
    }
}

/// Notation of `kubectl --selector`.
impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        let values = crate::document::join(&self.values, ",");
        match (self.values.len(), self.is_negated) {
            (0, false) => write!(f, "{key}"),
            (0, true) => write!(f, "!{key}"),
            (1, false) => write!(f, "{key}={values}"),
            (1, true) => write!(f, "{key}!={values}"),
            (_, false) => write!(f, "{key} in ({values})"),
            (_, true) => write!(f, "{key} notin ({values})"),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::document::join(&self.0, ","))
    }
}
