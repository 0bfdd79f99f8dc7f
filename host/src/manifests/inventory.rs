//! The inventory of the applied objects, from which smartup finds the objects to prune.

use std::collections::{BTreeMap, BTreeSet};

use config::ObjectRef;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::api::{Api, PostParams};
use kubernetes::api_failure;
use system::{Context as _, Result};

const NAME: &str = "smartup-manifests";
const INVENTORY_KEY: &str = "objects";

/// The list of the objects that smartup may have applied, which a `ConfigMap` stores.
pub(super) struct Inventory {
    pub(super) objects: BTreeSet<ObjectRef>,
    /// The resource version of the `ConfigMap`, or `None` if the `ConfigMap` does not exist.
    version: Option<String>,
}

impl Inventory {
    pub(super) async fn read(client: &Client) -> Result<Self> {
        let context = format!("cannot read ConfigMap kube-system/{NAME}");
        let Some(stored) = config_maps(client)
            .get_opt(NAME)
            .await
            .map_err(|error| api_failure(&context, &error))?
        else {
            return Ok(Self {
                objects: BTreeSet::new(),
                version: None,
            });
        };

        let text = stored.data.as_ref().and_then(|d| d.get(INVENTORY_KEY));
        Ok(Self {
            objects: serde_json::from_str(text.map_or("", String::as_str)).context(context)?,
            version: stored.metadata.resource_version,
        })
    }

    /// Stores the inventory. Fails if another run has changed the inventory since it was read.
    pub(super) async fn write(&mut self, client: &Client) -> Result<()> {
        let context = format!("cannot write ConfigMap kube-system/{NAME}");
        let text = serde_json::to_string(&self.objects).context(&context)?;
        let mut stored = ConfigMap::default();
        stored.metadata.name = Some(NAME.to_owned());
        stored.metadata.resource_version = self.version.take();
        stored.data = Some(BTreeMap::from([(INVENTORY_KEY.to_owned(), text)]));

        let params = PostParams::default();
        let written = match stored.metadata.resource_version {
            Some(_) => config_maps(client).replace(NAME, &params, &stored).await,
            None => config_maps(client).create(&params, &stored).await,
        };
        let written = written.map_err(|error| api_failure(&context, &error))?;
        self.version = written.metadata.resource_version;
        Ok(())
    }
}

fn config_maps(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), "kube-system")
}
