# Local and CSI volumes, a snapshot, and a claim that changes its class of attributes.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: local.copepod.io
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
---
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: disk.example.org}, spec: {attachRequired: true, storageCapacity: true}}
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: n1}
spec: {drivers: [{name: disk.example.org, nodeID: n1, topologyKeys: [topology.kubernetes.io/zone], allocatable: {count: 2}}]}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: disk}
storageClassName: disk
capacity: 10Gi
nodeTopology: {matchLabels: {topology.kubernetes.io/zone: a}}
---
{apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: fast}, driverName: disk.example.org, parameters: {iops: "1"}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: data}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: disk
  csi: {driver: disk.example.org, volumeHandle: data}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: topology.kubernetes.io/zone, operator: In, values: [a]}]}]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: disk, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  containers: [{name: c, image: "web:1"}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data}}
    - {name: db, ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Delete}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
  template: {metadata: {labels: {app: db}}, spec: {containers: [{name: c, image: "db:1"}]}}
---
{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshotClass, metadata: {name: local}, driver: local.copepod.io, deletionPolicy: Delete}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: db}
spec: {volumeSnapshotClassName: local, source: {persistentVolumeClaimName: data-db-0}}
---
apiVersion: copepod.io/v1
kind: BackupSchedule
metadata: {name: nightly}
spec: {schedule: "@daily", destination: /var/backups, keep: 14}
status: {lastSuccessfulTime: "2027-01-01T00:00:00Z", conditions: [{type: BackedUp, status: "False", lastTransitionTime: "2027-01-02T00:00:00Z"}]}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {volumeAttributesClassName: fast}}
