// Import this module in every producer and worker to keep large values in S3. It has the same objects as
// `s3://my-bucket/runstate` in Python. See ops/docs/values.md.

import { GetObjectCommand, NoSuchKey, PutObjectCommand, S3Client } from '@aws-sdk/client-s3';
import runstate from 'runstate-cluster-sdk';

const s3 = new S3Client({});
const locate = (name: string) => ({ Bucket: 'my-bucket', Key: `runstate/${name}` });

runstate.configure({
  payloadStore: {
    async put(name, content, { signal }) {
      await s3.send(new PutObjectCommand({ ...locate(name), Body: content }), { abortSignal: signal });
    },
    async get(name, { signal }) {
      try {
        const { Body } = await s3.send(new GetObjectCommand(locate(name)), { abortSignal: signal });
        return await Body!.transformToByteArray();
      } catch (error) {
        if (error instanceof NoSuchKey) return undefined;
        throw error;
      }
    },
  },
});
