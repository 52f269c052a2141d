{{- /* A Service's name is a DNS label, and a pod's revision label adds 11 characters to the name. */}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" .Release.Name) }}
{{- fail "the release name must begin with a letter and have at most 52 lower-case letters, digits and hyphens" }}
{{- end }}
{{- if and .Values.strict (include "palyra.warnings" .) }}
{{- fail (print "strict is true, and the values have warnings:" (include "palyra.warnings" .)) }}
{{- end }}
{{- $selector := dict "matchLabels" (include "palyra.labels" . | fromYaml) }}
{{- $machine := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "palyra.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-peers
  replicas: {{ .Values.replicas }}
  # A replica is ready only with a majority, so pods that start in order would wait for ever. Updates still go one by one.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy | default "RollingUpdate" }}
  minReadySeconds: 10
  selector: {{ toJson $selector }}
  template:
    metadata:
      labels: {{- include "palyra.labels" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Beyond the longest timers.shutdown.
      terminationGracePeriodSeconds: 150
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      imagePullSecrets: {{ include "palyra.pullSecrets" . }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $machine }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $machine }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {{ toJson $selector }}
      containers:
        - name: palyrad
          image: {{ include "palyra.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [palyra-pod, run]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_DOMAIN
              value: {{ .Release.Name }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
            - name: POD_REPLICAS
              valueFrom: {configMapKeyRef: {name: {{ .Release.Name | quote }}, key: replicas}}
            - name: POD_MAINTENANCE
              value: {{ quote .Values.maintenance }}
            {{- include "palyra.config" . | trim | nindent 12 }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: https, containerPort: 7440}
            - {name: node, containerPort: 7441}
            - {name: enrol, containerPort: 7442}
            - {name: quic, containerPort: 7443, protocol: UDP}
            - {name: peers, containerPort: 7444}
            - {name: metrics, containerPort: 7445}
            {{- if (.Values.public | default dict).host }}
            - {name: public, containerPort: 7447}
            {{- end }}
          # A large database replays its log before the listeners open.
          startupProbe:
            httpGet: {path: /health/live, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /health/live, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/palyra}
            - {name: tmp, mountPath: /tmp}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.storage.size }}
