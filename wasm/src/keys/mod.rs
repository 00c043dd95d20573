//! `wasi:keyvalue` on a prefix of the cluster's keys, and `wasi:config` on the task's variables.

mod cluster;

use wasmtime::Result;
use wasmtime::component::Resource;

pub use self::cluster::Cluster;
use self::cluster::Row;
use self::wasi::keyvalue::atomics::CasError;
use self::wasi::keyvalue::store::{Error, KeyResponse};
use self::wasi::keyvalue::{atomics, batch, store};
use crate::instance::Instance;

wasmtime::component::bindgen!({
    world: "services",
    imports: { default: async | trappable },
    with: { "wasi:keyvalue/store.bucket": Bucket, "wasi:keyvalue/atomics.cas": Cas },
});

pub struct Bucket {
    prefix: String,
}

pub struct Cas {
    key: String,
    seen: Row,
}

/// The outer error traps, and the inner one goes to the program.
type Answer<T> = Result<Result<T, Error>>;

impl Instance {
    fn key(&self, bucket: &Resource<Bucket>, key: &str) -> Result<String> {
        Ok(format!("{}{key}", self.table.get(bucket)?.prefix))
    }

    async fn read_for_swap(&mut self, key: String) -> Answer<Resource<Cas>> {
        Ok(match self.shared.cluster.get(&key).await {
            Ok(seen) => Ok(self.table.push(Cas { key, seen })?),
            Err(error) => Err(error),
        })
    }
}

impl store::Host for Instance {
    async fn open(&mut self, name: String) -> Answer<Resource<Bucket>> {
        let prefix = match (&*self.shared.plan.keys, &*name) {
            ("", _) => {
                eprintln!("error: wasi:keyvalue: the program has no keys; give it a prefix in wasm.keys");
                return Ok(Err(Error::AccessDenied));
            }
            (prefix, "" | "default") => prefix.into(),
            (prefix, name) => format!("{prefix}{name}/"),
        };
        Ok(Ok(self.table.push(Bucket { prefix })?))
    }
}

impl store::HostBucket for Instance {
    async fn get(&mut self, bucket: Resource<Bucket>, key: String) -> Answer<Option<Vec<u8>>> {
        let key = self.key(&bucket, &key)?;
        Ok(self.shared.cluster.get(&key).await.map(|row| row.value))
    }

    async fn set(&mut self, bucket: Resource<Bucket>, key: String, value: Vec<u8>) -> Answer<()> {
        let key = self.key(&bucket, &key)?;
        Ok(self.shared.cluster.put(&key, &value).await)
    }

    async fn delete(&mut self, bucket: Resource<Bucket>, key: String) -> Answer<()> {
        let key = self.key(&bucket, &key)?;
        Ok(self.shared.cluster.delete(&key).await)
    }

    async fn exists(&mut self, bucket: Resource<Bucket>, key: String) -> Answer<bool> {
        Ok(self.get(bucket, key).await?.map(|value| value.is_some()))
    }

    async fn list_keys(&mut self, bucket: Resource<Bucket>, cursor: Option<String>) -> Answer<KeyResponse> {
        let prefix = self.key(&bucket, "")?;
        let page = self.shared.cluster.list(&prefix, cursor.as_deref()).await;
        Ok(page.map(|(keys, more)| KeyResponse { cursor: keys.last().filter(|_| more).cloned(), keys }))
    }

    async fn drop(&mut self, bucket: Resource<Bucket>) -> Result<()> {
        Ok(self.table.delete(bucket).map(drop)?)
    }
}

impl atomics::Host for Instance {
    async fn increment(&mut self, bucket: Resource<Bucket>, key: String, delta: i64) -> Answer<i64> {
        let key = self.key(&bucket, &key)?;
        Ok(increment(&self.shared.cluster, &key, delta).await)
    }

    async fn swap(&mut self, cas: Resource<Cas>, value: Vec<u8>) -> Result<Result<(), CasError>> {
        let Cas { key, seen } = self.table.delete(cas)?;
        Ok(match self.shared.cluster.swap(&key, &seen, &value).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.read_for_swap(key).await?.map_or_else(CasError::StoreError, CasError::CasFailed)),
            Err(error) => Err(CasError::StoreError(error)),
        })
    }
}

/// Each retry means that another writer has succeeded. The request's or the task's timeout bounds them.
async fn increment(cluster: &Cluster, key: &str, delta: i64) -> Result<i64, Error> {
    loop {
        let seen = cluster.get(key).await?;
        let before = seen.value.as_deref().map_or(Some(0), |text| str::from_utf8(text).ok()?.parse::<i64>().ok());
        let after = before.and_then(|before| before.checked_add(delta));
        let after =
            after.ok_or_else(|| Error::Other(format!("{key} is no decimal number, or the sum exceeds 64 bits")))?;
        if cluster.swap(key, &seen, after.to_string().as_bytes()).await? {
            return Ok(after);
        }
    }
}

impl atomics::HostCas for Instance {
    async fn new(&mut self, bucket: Resource<Bucket>, key: String) -> Answer<Resource<Cas>> {
        self.read_for_swap(self.key(&bucket, &key)?).await
    }

    async fn current(&mut self, cas: Resource<Cas>) -> Answer<Option<Vec<u8>>> {
        Ok(Ok(self.table.get(&cas)?.seen.value.clone()))
    }

    async fn drop(&mut self, cas: Resource<Cas>) -> Result<()> {
        Ok(self.table.delete(cas).map(drop)?)
    }
}

impl batch::Host for Instance {
    async fn get_many(
        &mut self,
        bucket: Resource<Bucket>,
        keys: Vec<String>,
    ) -> Answer<Vec<Option<(String, Vec<u8>)>>> {
        let (prefix, shared) = (self.key(&bucket, "")?, &self.shared);
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for key in keys {
            let value = match shared.cluster.get(&format!("{prefix}{key}")).await {
                Ok(row) => row.value,
                Err(error) => return Ok(Err(error)),
            };
            bytes += value.as_ref().map_or(0, Vec::len);
            if bytes > shared.plan.memory_bytes() {
                return Ok(Err(Error::Other("the values exceed wasm.memory".into())));
            }
            rows.push(value.map(|value| (key, value)));
        }
        Ok(Ok(rows))
    }

    async fn set_many(&mut self, bucket: Resource<Bucket>, rows: Vec<(String, Vec<u8>)>) -> Answer<()> {
        let prefix = self.key(&bucket, "")?;
        for (key, value) in rows {
            if let Err(error) = self.shared.cluster.put(&format!("{prefix}{key}"), &value).await {
                return Ok(Err(error));
            }
        }
        Ok(Ok(()))
    }

    async fn delete_many(&mut self, bucket: Resource<Bucket>, keys: Vec<String>) -> Answer<()> {
        let prefix = self.key(&bucket, "")?;
        for key in keys {
            if let Err(error) = self.shared.cluster.delete(&format!("{prefix}{key}")).await {
                return Ok(Err(error));
            }
        }
        Ok(Ok(()))
    }
}

impl wasi::config::store::Host for Instance {
    async fn get(&mut self, name: String) -> Result<Result<Option<String>, wasi::config::store::Error>> {
        Ok(Ok(self.shared.plan.variables.get(&name).cloned()))
    }

    async fn get_all(&mut self) -> Result<Result<Vec<(String, String)>, wasi::config::store::Error>> {
        Ok(Ok(self.shared.plan.variables.clone().into_iter().collect()))
    }
}
