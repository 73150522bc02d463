# Argo CD health checks for the resources of DSS. This file is a patch, not a resource:
#
#   kubectl -n argocd patch configmap argocd-cm --type merge --patch-file manifests/samples/argocd-health.yaml
#
# With Argo CD's Helm chart, put the keys under `configs.cm`. The scripts need no `useOpenLibs`.
data:
  resource.customizations.health.dss.io_DSSCluster: |
    local conditions = {}
    for _, condition in ipairs(obj.status and obj.status.conditions or {}) do
      conditions[condition.type] = condition
    end
    local ready, progressing, degraded = conditions.Ready, conditions.Progressing, conditions.Degraded
    local stuck = conditions.ElectionStuck

    local function health(status, condition)
      return {status = status, message = condition.reason .. ": " .. condition.message}
    end

    -- Progressing has the generation that the operator has seen. The status itself has the one
    -- that is rolled out, which a refused spec never reaches.
    if not (ready and progressing and degraded)
        or progressing.observedGeneration ~= obj.metadata.generation then
      return {status = "Progressing", message = "Waiting for the operator to see this spec"}
    end
    if degraded.status == "True" and degraded.reason ~= "MembersBehind" then
      return health("Degraded", degraded)
    end
    if progressing.reason == "InvalidSpec" or progressing.reason == "NotSupported" then
      return health("Degraded", progressing)
    end
    if stuck and stuck.status == "True" then
      return health("Degraded", stuck)
    end
    -- A part without replicas is unavailable during its planned restart.
    local planned = degraded.reason == "RollingOut" and progressing.status == "True"
    if ready.status ~= "True" and ready.reason ~= "Forming" and not planned then
      return health(ready.status == "False" and "Degraded" or "Unknown", ready)
    end
    if progressing.reason == "Paused" then
      return health("Suspended", progressing)
    end
    if ready.reason == "Forming" then
      return health("Progressing", ready)
    end
    if progressing.status == "True" then
      return health("Progressing", progressing)
    end
    if degraded.status == "True" then
      return health("Progressing", degraded)
    end
    if obj.status.observedGeneration ~= obj.metadata.generation then
      return {status = "Progressing", message = "Waiting for the rollout to finish"}
    end
    return health("Healthy", ready)
  resource.customizations.health.dss.io_DSSBackup: &ready |
    local unfinished = {Running = "Progressing", Waiting = "Progressing"}
    if obj.status and obj.status.observedGeneration == obj.metadata.generation then
      for _, condition in ipairs(obj.status.conditions or {}) do
        if condition.type == "Ready" then
          return {
            status = condition.status == "True" and "Healthy" or unfinished[condition.reason] or "Degraded",
            message = condition.reason .. ": " .. condition.message,
          }
        end
      end
    end
    return {status = "Progressing", message = "Waiting for the operator to see this spec"}
  resource.customizations.health.dss.io_DSSQueue: *ready
  resource.customizations.health.dss.io_DSSUser: *ready
