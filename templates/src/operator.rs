//! Templates of the operator's Kubernetes manifests, Helm chart and host guard.

use serde::Serialize;

use crate::{RenderError, render_template};

/// The template context of the systemd unit that watches an unverified update on the host.
#[derive(Debug, Serialize)]
pub struct GuardService<'a> {
    pub binary: &'a str,
}

impl GuardService<'_> {
    /// Renders the systemd unit file of the host guard.
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../operator/guard.service.tera");
        render_template("operator/guard.service", text, self)
    }
}

/// The delimiters of a manifest section that only some clusters support or need. The default value
/// includes the section unconditionally.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct OptionalPart<'a> {
    begin: &'a str,
    end: &'a str,
}

impl<'a> OptionalPart<'a> {
    /// Returns a section of a Helm chart that depends on the chart's values. `condition` is the
    /// template action that opens the section, such as `{{- if .Values.jobHooks }}`.
    pub const fn of_chart(condition: &'a str) -> Self {
        Self {
            begin: condition,
            end: "{{- end }}",
        }
    }
}

/// The template context of the operator's manifest, which consists of several YAML documents in
/// apply order.
#[derive(Debug, Serialize)]
pub struct ManifestTemplate<'a> {
    /// The operator's version, which distinguishes builds.
    pub version: &'a str,
    pub namespace: &'a str,
    pub group: &'a str,
    /// The operator's CRDs, each as YAML without a trailing newline.
    pub crds: &'a [String],
    pub crd_names: &'a [String],
    /// The name of the Job that completes when the operator is ready.
    pub job: &'a str,
    /// The name of the Lease for the controller's leader election.
    pub lease: &'a str,
    /// The port on which the operator serves probes and metrics.
    pub port: u16,
    pub image: &'a str,
    /// The image pull policy: `Never` or `IfNotPresent`.
    pub pull_policy: &'a str,
    /// True if the manifest is rendered as a template of a Helm chart.
    pub is_chart: bool,
    /// The section of the operator's manifest that permits the controller to delete pods in
    /// addition to evicting pods. `None` omits the section.
    pub pod_deletion: Option<OptionalPart<'a>>,
    /// The section of the operator's manifest that permits the controller to create Jobs in the
    /// operator's namespace. `None` omits the section.
    pub job_hooks: Option<OptionalPart<'a>>,
    /// The namespace of the upgrade Plans that the controller runs. `None` disables upgrade Plans.
    pub plans: Option<&'a str>,
}

/// The additional objects that the operator needs to run Plans of system-upgrade-controller, as
/// several YAML documents.
#[derive(Debug, Serialize)]
pub struct PlansTemplate<'a> {
    /// The version of smartup that generates the objects for upgrade Plans.
    pub version: &'a str,
    pub namespace: &'a str,
    /// The `Plan` CRD, as YAML without a trailing newline.
    pub definition: &'a str,
}

/// The template context of all files in the operator's Helm chart except for the manifest.
#[derive(Debug, Serialize)]
pub struct ChartTemplate<'a> {
    /// The minor version before which Helm refuses the chart, such as `1.30`.
    pub oldest_kubernetes: &'a str,
    /// The version of smartup, which is also the `version` and the `appVersion` of the Helm chart.
    pub version: &'a str,
    pub namespace: &'a str,
    pub group: &'a str,
    /// The default of the Helm chart value `image.repository`.
    pub repository: &'a str,
    /// The default of the Helm chart value `image.tag`. Empty if the image has no tag, or has a
    /// digest.
    pub tag: &'a str,
}

impl ChartTemplate<'_> {
    /// Renders the chart's files. Returns the path in the chart and the content of each file.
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

    /// Renders one file of the operator's Helm chart. Returns the path in the chart and the
    /// content.
    fn render_file(
        &self,
        path: &'static str,
        text: &str,
    ) -> Result<(&'static str, String), RenderError> {
        render_template(path, text, self).map(|text| (path, text))
    }
}

impl PlansTemplate<'_> {
    /// Renders the objects for upgrade Plans as multi-document YAML.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "operator/plans.yaml",
            include_str!("../operator/plans.yaml.tera"),
            self,
        )
    }
}

impl ManifestTemplate<'_> {
    /// Renders the operator's manifest as multi-document YAML.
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
    fn renders_the_upgrade_plan_objects() {
        let plans = PlansTemplate {
            version: "1.2.3",
            namespace: "upgrades",
            definition: "kind: CustomResourceDefinition",
        };
        insta::assert_snapshot!("plans", plans.render().unwrap());
    }

    #[test]
    fn renders_the_manifest_with_optional_sections() {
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
    }
}
