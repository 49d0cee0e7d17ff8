# Lets administrators alone give Services addresses outside of the cluster. Whoever may name one gets what pods and machines of the
# cluster send there.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: no-external-addresses
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [services]
  matchConditions:
    - name: no-administrator
      expression: "!has(request.userInfo.groups) || !('system:masters' in request.userInfo.groups)"
  validations:
    # Those that are there stay, so that their Service can be changed otherwise.
    - expression: >-
        !has(object.spec.externalIPs) || object.spec.externalIPs.all(ip, request.operation == 'UPDATE' &&
        has(oldObject.spec.externalIPs) && ip in oldObject.spec.externalIPs)
      message: only administrators may assign external IP addresses
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: no-external-addresses
spec:
  policyName: no-external-addresses
  validationActions: [Deny]
