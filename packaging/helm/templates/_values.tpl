{{/*
Turns the values, as people type them, into clean ones. It changes .Values in place, and prints nothing. Helm renders the templates
in an order of its own, so each starts with this.
*/}}
{{- define "rushkv.cleanValues" -}}
{{- $values := .Values }}
{{- range list "image" "storage" "serviceAccount" "podDisruptionBudget" "service" "networkPolicy" "secrets" "backup" "serviceMonitor" }}
  {{- if not (kindIs "map" (get $values .)) }}
    {{- fail (printf "%s is empty, which deletes its defaults; remove this key from your values" .) }}
  {{- end }}
{{- end }}

{{- range $form, $names := dict
  "switch" (list "bootstrap" "platformAssignsIds" "serviceAccount.create" "podDisruptionBudget.enabled" "networkPolicy.enabled"
    "pruneUsers" "backup.restore" "serviceMonitor.enabled")
  "count" (list "replicas" "terminationGracePeriodSeconds")
  "size" (list "storage.size" "resources.requests.memory" "resources.limits.memory")
  "list" (list "image.pullSecrets")
  "word" (list "fullnameOverride" "image.repository" "image.tag" "image.digest" "image.pullPolicy" "storage.className"
    "priorityClassName" "serviceAccount.name" "clusterDomain" "secrets.cluster" "secrets.clients" "secrets.backupKey"
    "backup.keep" "backup.envSecret" "backup.claim")
}}
  {{- range $name := $names }}
    {{- $path := splitList "." $name }}
    {{- $parent := $values }}
    {{- range initial $path }}
      {{- $parent = get $parent . | default dict }}
    {{- end }}
    {{- include "rushkv.clean" (list $form $parent (last $path) $name) }}
  {{- end }}
{{- end }}

{{- range $user := $values.users }}
  {{- range $key, $form := dict "name" "word" "secret" "word" "tokenKeys" "list" }}
    {{- include "rushkv.clean" (list $form $user $key $key) }}
  {{- end }}
  {{- /* A rule has commas of its own. */}}
  {{- if kindIs "string" $user.allow }}
    {{- $_ := set $user "allow" (list $user.allow) }}
  {{- end }}
{{- end }}
{{- range $prefix, $_ := $values.quotas }}
  {{- include "rushkv.clean" (list "word" $values.quotas $prefix $prefix) }}
  {{- if not (regexMatch `\pL$|^[1-9]\d{5,}$` (get $values.quotas $prefix | toString)) }}
    {{- fail (printf "the quota of %q has no unit; use a size such as 10GiB" $prefix) }}
  {{- end }}
{{- end }}
{{- range $name, $_ := $values.env }}
  {{- include "rushkv.clean" (list "setting" $values.env $name $name) }}
{{- end }}

{{- /* The corrected URL could be another target. */}}
{{- $url := $values.backup.url | default "" }}
{{- if regexMatch `\p{Cc}|^[\pZ"']|[\pZ"']$` $url }}
  {{- fail (printf "backup.url is %q; remove the control characters, and the white space or quotes at its ends" $url) }}
{{- end }}
{{- end }}

{{/* Cleans one value, unless it is null. Takes a list of its form, the map that has it, its key there, and its name for errors. */}}
{{- define "rushkv.clean" -}}
{{- $form := index . 0 }}
{{- $value := index (index . 1) (index . 2) }}
{{- if not (kindIs "invalid" $value) }}
  {{- /* Unlike toString, toJson prints a million without an exponent. */}}
  {{- $text := ternary (toString $value) (toJson $value) (kindIs "string" $value) | trim }}
  {{- if eq $form "word" }}
    {{- $value = $text }}
  {{- else if eq $form "switch" }}
    {{- $value = has (lower $text) (list "true" "t" "on" "yes" "1") }}
    {{- if not (or $value (has (lower $text) (list "false" "f" "off" "no" "0"))) }}
      {{- fail (printf "%s is %q; use true or false" (last .) $text) }}
    {{- end }}
  {{- else if eq $form "count" }}
    {{- if not (regexMatch `^\d{1,9}$` $text) }}
      {{- fail (printf "%s is %q; use a whole number of at most nine digits" (last .) $text) }}
    {{- end }}
    {{- $value = atoi $text }}
  {{- else if eq $form "size" }}
    {{- /* What Kubernetes accepts keeps its meaning, so 10G is decimal here. */}}
    {{- $value = $text }}
    {{- if regexMatch `(?i)^[\d.]+ *([kmgtp](i|ib|b)|b|bytes)$` $text }}
      {{- $unit := regexFind `\pL+` $text | upper | trimSuffix "BYTES" | trimSuffix "B" | replace "I" "i" }}
      {{- $value = print (regexFind `[\d.]+` $text) (ternary "k" $unit (eq $unit "K")) }}
    {{- else if regexMatch `^[\d.]+ *[Kmgtp]$` $text }}
      {{- /* Kubernetes would read m as thousandths of a byte, and refuses the others. */}}
      {{- $value = print (regexFind `[\d.]+` $text) (regexFind `\pL` $text | upper) "i" }}
    {{- else if regexMatch `^[\d.]+( *[kMGTPE]|Ei|[eE]\+?\d+)?$` $text }}
      {{- $value = nospace $text }}
    {{- else }}
      {{- fail (printf "%s is %q; use a size such as 10Gi" (last .) $text) }}
    {{- end }}
  {{- else if eq $form "list" }}
    {{- $items := list }}
    {{- range ternary (splitList "," $text) $value (kindIs "string" $value) }}
      {{- $items = append $items (ternary (toString . | trim) . (kindIs "string" .)) }}
    {{- end }}
    {{- $value = compact $items }}
  {{- else if eq $form "setting" }}
    {{- /* YAML reads off as false, but settings such as metrics.addr only know off. A string may be a path, so the node judges it. */}}
    {{- if kindIs "bool" $value }}
      {{- $value = ternary "on" "off" $value }}
    {{- else if not (kindIs "string" $value) }}
      {{- $value = $text }}
    {{- end }}
  {{- end }}
  {{- $_ := set (index . 1) (index . 2) $value }}
{{- end }}
{{- end }}
