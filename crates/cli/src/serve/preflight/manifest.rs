//! Reads etcd's command line and variables from a Kubernetes manifest.

use std::{ffi::OsString, path::Path};

use serde::Deserialize as _;
use yaml_serde::Value;

use super::{Input, Variables};

/// A container, and the Pod or workload that defines it.
struct Container<'a> {
    spec: &'a Value,
    owner: &'a Value,
}

/// `supplied` provides the values that Kubernetes would set at run time. A reference to any other
/// such variable stays in the result as `$(NAME)`.
pub(super) fn parse(text: &str, supplied: &Variables) -> Result<Input, String> {
    let documents = yaml_serde::Deserializer::from_str(text).map(Value::deserialize);
    let documents: Vec<Value> = documents.collect::<Result<_, _>>().map_err(|it| it.to_string())?;
    // kubectl prints several objects as a List.
    let objects = documents.iter().flat_map(|it| [it].into_iter().chain(list(&it["items"])));
    let containers = objects.flat_map(|owner| {
        let pods = [&owner["spec"], &owner["spec"]["template"]["spec"]].into_iter();
        pods.flat_map(|pod| list(&pod["containers"])).map(move |spec| Container { spec, owner })
    });
    let container = containers.min_by_key(Container::rank);
    let container = container.ok_or("expected a Pod, StatefulSet, Deployment or DaemonSet")?;
    Ok(container.input(supplied))
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_sequence().into_iter().flatten()
}

impl Container<'_> {
    fn words(&self) -> impl Iterator<Item = &str> {
        list(&self.spec["command"]).chain(list(&self.spec["args"])).filter_map(Value::as_str)
    }

    fn runs_etcd(&self) -> bool {
        self.words().next().is_some_and(|program| Path::new(program).ends_with("etcd"))
    }

    /// Lower for a container that is more likely to be etcd's.
    fn rank(&self) -> (bool, bool, bool) {
        let image = self.spec["image"].as_str().and_then(|image| image.rsplit('/').next());
        let image = image.and_then(|image| image.split([':', '@']).next());
        (!self.runs_etcd(), self.spec["name"] != "etcd", image != Some("etcd"))
    }

    fn input(&self, supplied: &Variables) -> Input {
        let mut input = Input::default();
        let mut known = supplied.clone();
        for variable in list(&self.spec["env"]) {
            let Some(name) = variable["name"].as_str() else { continue };
            let value = match (variable["value"].as_str(), &variable["valueFrom"]) {
                (Some(value), _) => expand(value, &known),
                (None, Value::Null) => OsString::new(),
                (None, source) => {
                    let value = supplied.get(name).cloned().or_else(|| self.field(source));
                    value.unwrap_or_else(|| format!("$({name})").into())
                }
            };
            known.insert(name.to_owned(), value.clone());
            input.variables.insert(name.to_owned(), value);
        }
        if list(&self.spec["envFrom"]).next().is_some() {
            let warning =
                "the variables of envFrom are not in the manifest; pass them with --env-file";
            input.warnings.push(warning.to_owned());
        }
        match self.words().next() {
            Some(program) if !self.runs_etcd() && !program.starts_with('-') => {
                input.wrapper = Some(program.to_owned());
            }
            _ => {
                let flags = self.words().skip(self.runs_etcd().into());
                input.flags = flags.map(|word| expand(word, &known)).collect();
            }
        }
        input
    }

    /// The value of a `fieldRef`, if the manifest determines it. A StatefulSet is checked as its
    /// first Pod.
    fn field(&self, source: &Value) -> Option<OsString> {
        let metadata = |field: &str| self.owner["metadata"][field].as_str();
        match (source["fieldRef"]["fieldPath"].as_str()?, self.owner["kind"].as_str()?) {
            ("metadata.name", "Pod") => Some(metadata("name")?.into()),
            ("metadata.name", "StatefulSet") => Some(format!("{}-0", metadata("name")?).into()),
            ("metadata.namespace", _) => Some(metadata("namespace")?.into()),
            _ => None,
        }
    }
}

/// Replaces `$(NAME)` as Kubernetes does: `$$` is a dollar sign, and an unknown reference stays.
fn expand(mut text: &str, variables: &Variables) -> OsString {
    let mut expanded = OsString::new();
    while let Some((before, after)) = text.split_once('$') {
        expanded.push(before);
        let reference = after.strip_prefix('(').and_then(|rest| rest.split_once(')'));
        if let Some((value, rest)) = reference.and_then(|it| Some((variables.get(it.0)?, it.1))) {
            expanded.push(value);
            text = rest;
        } else {
            expanded.push("$");
            text = after.strip_prefix('$').unwrap_or(after);
        }
    }
    expanded.push(text);
    expanded
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATEFUL_SET: &str = "\
kind: Service
spec: {clusterIP: None}
---
kind: StatefulSet
metadata: {name: db, namespace: prod}
spec:
  template:
    spec:
      containers:
      - {name: etcd, command: [backup]}
      - name: main
        command: [/usr/bin/etcd, --name=$(POD)]
        args: [--a=$(HOST), --b=$(IP), --c=$(NODE), --d=$$(POD)$]
        env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: NS, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: HOST, value: $(POD).$(NS)}
---
";

    #[test]
    fn the_etcd_container_of_a_stateful_set_is_expanded() {
        let input = parse(STATEFUL_SET, &[("NODE".to_owned(), "n".into())].into()).unwrap();
        let expected = ["--name=db-0", "--a=db-0.prod", "--b=$(IP)", "--c=n", "--d=$(POD)$"];
        assert_eq!(input.flags, expected);
        assert_eq!(input.variables["HOST"], "db-0.prod");
    }

    #[test]
    fn a_container_without_a_command_is_found_by_its_image() {
        let text = "spec: {containers: [{image: proxy}, {image: 'r:1/etcd:3', args: [--name=a]}]}";
        assert_eq!(parse(text, &Variables::new()).unwrap().flags, ["--name=a"]);
    }

    #[test]
    fn scripts_and_invalid_manifests_are_reported() {
        let parse = |text| parse(text, &Variables::new());
        let input = parse("spec: {containers: [{command: [sh, -c, etcd]}]}").unwrap();
        assert_eq!((input.wrapper.as_deref(), input.flags.len()), (Some("sh"), 0));
        for text in ["", "kind: Service", "a: [", "a: b\n---\n\tc"] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }
}
