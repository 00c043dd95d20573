//! When a tag moves. The project's row is to a cluster what the local images are to Docker: it outlives `down`, and
//! `pull` changes it without touching a job.

use std::time::Duration;

use cairn_compose::Service;
use cairn_compose::images::{Policy, is_built};
use cairn_jobs::file::image::ImageFile;
use cairn_model::proto::v1::{Image, ImageConfig, JobSpec, PulledImage};
use cairn_model::rules::route::options_of;

use super::cluster::Cluster;
use crate::workstation::LocalJob;
use crate::{Failure, Workstation};

/// An image of a job, with its configuration if the job has kept that.
pub fn pulled(spec: &JobSpec, image: &Image) -> PulledImage {
    let unknown = || ImageConfig { digest: image.digest.clone(), json: String::new() };
    PulledImage {
        name: image.name.clone(),
        architecture: image.architecture.clone(),
        config: Some(spec.images.iter().find(|config| config.digest == image.digest).cloned().unwrap_or_else(unknown)),
        layers: image.layers.clone(),
        ..PulledImage::default()
    }
}

fn digest(image: &PulledImage) -> &str {
    image.config.as_ref().map_or("", |config| &config.digest)
}

fn of_job(spec: &JobSpec) -> Option<PulledImage> {
    Some(pulled(spec, options_of(spec)?.image()?))
}

impl Cluster<'_> {
    /// Pins a service's file, and notes its image in the project's row. Without a policy the tag is looked up each time.
    pub(super) async fn pin(
        &mut self,
        workstation: &dyn Workstation,
        service: &Service,
        local: &mut LocalJob,
        policy: Option<Policy>,
    ) -> Result<(), Failure> {
        let about = |failure: Failure| failure.about(format_args!("service {}", service.name));
        let file = local.draft.packages.first_mut().and_then(|(_, package)| package.image.as_mut());
        let Some(file) = file.filter(|_| !is_built(service)) else {
            return local.pin(workstation, Some(&self.client)).await.map_err(about);
        };
        let is_remembered = policy.is_some() || self.row.images.iter().any(|image| image.name == file.name);
        let job = self.job_of(&service.name);
        let now_ms = self.client.io.clock.wall().0;
        let kept = self.known(&job, file).filter(|known| match policy {
            None | Some(Policy::Always) => false,
            Some(Policy::Missing | Policy::Never) => true,
            Some(Policy::Every(period)) => Duration::from_millis(now_ms.saturating_sub(known.pulled_ms)) < period,
        });
        if kept.is_none() && policy == Some(Policy::Never) && file.local.is_none() {
            return Err(about(Failure::Refused(format!(
                "the project does not have {0}, and is never to pull it; add --pull missing, or for an image of this machine \
                 write docker-daemon:{0}",
                file.name
            ))));
        }
        file.kept.clone_from(&kept);
        file.is_remembered = is_remembered;
        local.pin(workstation, Some(&self.client)).await.map_err(about)?;

        let Some(image) = of_job(&local.draft.spec).filter(|_| is_remembered) else { return Ok(()) };
        let is_same_tag =
            |other: &PulledImage| (&other.name, &other.architecture) == (&image.name, &image.architecture);
        if kept.is_none() {
            let running = self.own().filter_map(|(_, spec)| of_job(spec));
            let older = running.filter(|other| is_same_tag(other) && digest(other) != digest(&image));
            let replaces = older.map(|other| digest(&other).to_owned()).collect();
            self.row.images.retain(|other| !is_same_tag(other));
            self.row.images.push(PulledImage { pulled_ms: now_ms, replaces, ..image.clone() });
        } else if !self.row.images.iter().any(|other| is_same_tag(other) && digest(other) == digest(&image)) {
            self.row.images.push(image.clone());
        }
        for other in self.row.images.iter_mut().filter(|other| is_same_tag(other)) {
            other.jobs.retain(|name| *name != job);
            if digest(other) == digest(&image) {
                other.jobs.push(job.clone());
                other.jobs.sort();
            }
        }
        self.row.images.retain(|other| other.pulled_ms > 0 || !other.jobs.is_empty());
        Ok(())
    }

    /// What a tag means for a job so far. The job's own image counts unless a pull has replaced it, because another
    /// command may have upgraded the job since.
    fn known(&self, job: &str, file: &ImageFile) -> Option<PulledImage> {
        let matches = |image: &PulledImage| {
            image.name == file.name && file.platform.as_ref().is_none_or(|it| it.ends_with(&image.architecture))
        };
        let remembered = self.row.images.iter().filter(|image| matches(image));
        let pulled =
            remembered.max_by_key(|image| (image.jobs.iter().any(|name| name == job), image.pulled_ms)).cloned();
        let Some(own) = self.jobs.get(job).and_then(of_job).filter(matches) else {
            return pulled.or_else(|| self.own().filter_map(|(_, spec)| of_job(spec)).find(matches));
        };
        let is_current =
            |it: &PulledImage| digest(it) == digest(&own) || it.replaces.iter().any(|old| old == digest(&own));
        pulled.filter(is_current).or(Some(own))
    }
}
