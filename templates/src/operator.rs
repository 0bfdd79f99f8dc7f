//! The maintenance operator: all that is to be applied to the cluster.

use serde::Serialize;

use crate::{RenderError, render_template};

/// Part of the manifest that not every cluster takes, or needs.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct OptionalPart<'a> {
    begin: &'a str,
    end: &'a str,
}

impl<'a> OptionalPart<'a> {
    /// Part of a Helm chart that is there where the values ask for it: `condition` is the action
    /// that begins it, such as `{{- if .Values.jobHooks }}`.
    pub const fn of_chart(condition: &'a str) -> Self {
        Self {
            begin: condition,
            end: "{{- end }}",
        }
    }
}

/// The operator's manifest: several YAML documents, in the order in which they are to be applied.
#[derive(Debug, Serialize)]
pub struct ManifestTemplate<'a> {
    /// The operator's version, which tells builds apart.
    pub version: &'a str,
    /// Namespace of the operator.
    pub namespace: &'a str,
    /// The API group of the custom resources.
    pub group: &'a str,
    /// The definitions of the custom resources, each as YAML without a line break at its end.
    pub crds: &'a [String],
    /// Names of the definitions.
    pub crd_names: &'a [String],
    /// The deployment job's name.
    pub job: &'a str,
    /// The lease that the leading controller holds.
    pub lease: &'a str,
    /// The port of probes and metrics.
    pub port: u16,
    /// The image.
    pub image: &'a str,
    /// `Never` or `IfNotPresent`.
    pub pull_policy: &'a str,
    /// True for the template of a Helm chart.
    pub is_chart: bool,
    /// For clusters that have `ValidatingAdmissionPolicy` (Kubernetes 1.30).
    pub admission_policy: Option<OptionalPart<'a>>,
    /// The controller may delete pods, and not only evict them.
    pub pod_deletion: Option<OptionalPart<'a>>,
    /// The controller may make Jobs in its namespace.
    pub job_hooks: Option<OptionalPart<'a>>,
    /// Namespace of the Plans that the controller carries out; None: it carries out none.
    pub plans: Option<&'a str>,
}

/// Objects that Plans of system-upgrade-controller need beside the operator: several YAML
/// documents.
#[derive(Debug, Serialize)]
pub struct PlansTemplate<'a> {
    /// smartup's version.
    pub version: &'a str,
    /// Namespace of Plans.
    pub namespace: &'a str,
    /// The definition of the `Plan`, as YAML without a line break at its end.
    pub definition: &'a str,
}

/// The files of the operator's Helm chart, beside its manifest.
#[derive(Debug, Serialize)]
pub struct ChartTemplate<'a> {
    /// smartup's version.
    pub version: &'a str,
    /// Namespace of the operator.
    pub namespace: &'a str,
    /// The API group of the custom resources.
    pub group: &'a str,
    /// The default of the value `image.repository`.
    pub repository: &'a str,
    /// The default of the value `image.tag`. Empty if the image has no tag, or has a digest.
    pub tag: &'a str,
}

impl ChartTemplate<'_> {
    /// Each file's path in the chart, and what is in it.
    pub fn render(&self) -> Result<[(&'static str, String); 6], RenderError> {
        Ok([
            self.render_file(
                "Chart.yaml",
                include_str!("../operator/chart/Chart.yaml.tera"),
            )?,
            self.render_file(
                "values.yaml",
                include_str!("../operator/chart/values.yaml.tera"),
            )?,
            self.render_file(
                "values.schema.json",
                include_str!("../operator/chart/values.schema.json"),
            )?,
            self.render_file(
                "templates/NOTES.txt",
                include_str!("../operator/chart/NOTES.txt.tera"),
            )?,
            self.render_file(
                "templates/pod-monitor.yaml",
                include_str!("../operator/chart/pod-monitor.yaml.tera"),
            )?,
            self.render_file(
                "templates/update-manager.yaml",
                include_str!("../operator/chart/update-manager.yaml.tera"),
            )?,
        ])
    }

    /// One file's path in the chart, and its content.
    fn render_file(
        &self,
        path: &'static str,
        text: &str,
    ) -> Result<(&'static str, String), RenderError> {
        render_template(path, text, self).map(|text| (path, text))
    }
}

impl PlansTemplate<'_> {
    /// The documents.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "operator/plans.yaml",
            include_str!("../operator/plans.yaml.tera"),
            self,
        )
    }
}

impl ManifestTemplate<'_> {
    /// The documents.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "operator/manifest.yaml",
            include_str!("../operator/manifest.yaml.tera"),
            self,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_plans_need() {
        let plans = PlansTemplate {
            version: "1.2.3",
            namespace: "upgrades",
            definition: "kind: CustomResourceDefinition",
        };
        insta::assert_snapshot!("plans", plans.render().unwrap());
    }

    #[test]
    fn all_of_it() {
        let crds = [
            "kind: CustomResourceDefinition\nmetadata:\n  name: as.b.c".to_owned(),
            "kind: CustomResourceDefinition".to_owned(),
        ];
        let manifest = ManifestTemplate {
            version: "1.2.3",
            namespace: "space",
            group: "b.c",
            crds: &crds,
            crd_names: &["as.b.c".to_owned(), "ds.b.c".to_owned()],
            job: "job-v1.2.3",
            lease: "lease",
            port: 8080,
            image: "registry.example.com/operator:1.2.3",
            pull_policy: "IfNotPresent",
            is_chart: false,
            admission_policy: Some(OptionalPart::default()),
            pod_deletion: None,
            job_hooks: None,
            plans: None,
        };
        insta::assert_snapshot!("manifest", manifest.render().unwrap());
        let with_plans = ManifestTemplate {
            plans: Some("upgrades"),
            ..manifest
        };
        let with_plans = with_plans.render().unwrap();
        assert!(
            with_plans.contains("controller, --upgrade-plans=upgrades]")
                && with_plans.contains("{name: smartup-controller, namespace: upgrades}")
        );
        let without = ManifestTemplate {
            admission_policy: None,
            ..manifest
        }
        .render()
        .unwrap();
        assert!(
            !without.contains("admissionregistration") && !without.contains("\n---\n---"),
            "{without}"
        );
    }
}
