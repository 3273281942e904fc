// Generated from the OpenAPI document by `make generate`. Do not edit.

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        Actions: {
            accepted: ("cancel" | "discard" | "export" | "fork" | "requeue" | "retry" | "retry-from-step" | "send" | "wake")[];
            obstacle?: string;
            startsOver?: boolean;
        };
        Activity: {
            busy: number;
            waits: string[];
            refused: string[];
            retrying: components["schemas"]["FailedAttempt"][];
            unserved: string[];
            refusal?: components["schemas"]["Refusal"];
        };
        Aggregate: {
            type: string;
            id: string;
        };
        AllowanceConsumed: {
            units: number;
            windowStart: string;
            remaining: number;
            consumptionId?: string;
        };
        AllowanceCooledDown: {
            cooldownUntil: string;
        };
        AllowancePlace: {
            waiterId: string;
            holdId?: string;
            scopeId: string;
            holder: string;
            since: string;
            position: number;
            behind?: string;
            heldBy: components["schemas"]["HeldBy"][];
            allowance: string;
            allowanceId: string;
            key?: string;
            units: number;
            free: number;
            of: number;
            until?: string;
            debt?: number;
        };
        AllowanceSettings: {
            id: string;
            name: string;
            unitsLimit: number;
            windowSeconds: number;
            mode: "FIXED" | "SLIDING" | "TOKEN_BUCKET";
        };
        AllowanceView: {
            id: string;
            name: string;
            unitsLimit: number;
            windowSeconds: number;
            mode: "FIXED" | "SLIDING" | "TOKEN_BUCKET";
            windowStart: string;
            consumed: number;
            remaining: number;
            cooldownUntil: string | null;
            waiting: number;
            createdAt: string;
            keys?: number;
        };
        AllowanceWaiterView: {
            waiterId: string;
            allowanceId: string;
            state: "CANCELLED" | "EXPIRED" | "GRANTED" | "WAITING";
            units: number;
            position: number;
            consumptionId?: string;
            expiresAt?: string;
        };
        Allowances: {
            allowances: components["schemas"]["AllowanceView"][];
        };
        AllowancesChangeRequest: {
            unitsLimit?: number | null;
            windowSeconds?: number | null;
            mode?: ("FIXED" | "SLIDING" | "TOKEN_BUCKET") | null;
        };
        AllowancesConsumeRequest: {
            scopeId: string;
            holder: string;
            units?: number;
            dryRun?: boolean;
            key?: string | null;
        };
        AllowancesCoolDownRequest: {
            seconds: number;
            reason?: string | null;
            key?: string | null;
        };
        AllowancesCreateRequest: {
            name: string;
            unitsLimit: number;
            windowSeconds: number;
            mode?: ("FIXED" | "SLIDING" | "TOKEN_BUCKET") | null;
        };
        AllowancesDeclareRequest: {
            unitsLimit?: number | null;
            windowSeconds?: number | null;
            mode?: ("FIXED" | "SLIDING" | "TOKEN_BUCKET") | null;
            acceptEarlier?: boolean;
        };
        AllowancesWaitRequest: {
            scopeId: string;
            units: number;
            holder: string;
            ttlSeconds: number;
            waitMs?: number;
            key?: string | null;
            taskId?: string | null;
        };
        Attention: {
            now: string;
            attention: components["schemas"]["Trouble"][];
            counts: {
                [key: string]: number;
            };
            partial: boolean;
        };
        AwaitedGroup: {
            id: string;
            scopeId: string;
            members: number;
            pending: number;
        };
        AwaitedMessage: {
            step: number;
            topics: string[];
            since: string;
            until: string | null;
            questionId?: string;
        };
        AwaitedTarget: {
            taskId?: string | null;
            groupId?: string | null;
            minEnded?: number | null;
            suspected?: boolean;
            keepOnly?: boolean;
            followedTaskIds?: string[] | null;
        };
        BarrierView: {
            id: string;
            scopeId: string;
            target: number;
            arrived: number;
            epoch: number;
            state: "CANCELLED" | "OPEN" | "RELEASED";
            name?: string;
        };
        BarrierWait: {
            barrierId: string;
            name?: string;
            scopeId: string;
            epoch: number;
            target: number;
            arrived: number;
            missing: number;
            lastArrivalAt: string;
            arrivalKeys: string[];
        };
        BarriersArriveRequest: {
            arrivalKey: string;
            epoch?: number | null;
        };
        BarriersCreateRequest: {
            scopeId: string;
            target: number;
        };
        BarriersDeclareRequest: {
            scopeId: string;
            target?: number | null;
        };
        BarriersResetRequest: {
            epoch?: number | null;
        };
        Batch: {
            operations: components["schemas"]["BatchItem"][];
        };
        BatchItem: {
            method: string;
            path: string;
            body?: unknown;
            idempotencyKey?: string | null;
        };
        BatchResult: {
            status: number;
            body: unknown;
            index: number;
            position: number;
            replayed?: boolean;
            retryAfter?: number;
        };
        BatchResults: {
            results: components["schemas"]["BatchResult"][];
        };
        BeginStep: {
            once?: components["schemas"]["OnceStep"] | null;
            quota?: components["schemas"]["QuotaStep"] | null;
            pool?: components["schemas"]["PoolStep"] | null;
            budget?: components["schemas"]["BudgetStep"] | null;
            hold?: components["schemas"]["HoldStep"] | null;
        };
        BegunStep: {
            once?: components["schemas"]["OnceAcquired"];
            quota?: components["schemas"]["AllowanceConsumed"];
            pool?: components["schemas"]["UnitsGranted"];
            budget?: components["schemas"]["Reserved"];
            hold?: components["schemas"]["HoldAcquired"];
        };
        BlockingWait: {
            id: string;
            taskId?: string;
            groupId?: string;
            minEnded?: number;
            permitId?: string;
            key?: string;
            units?: number;
            scopeId?: string;
            claimKey?: string;
            onceKey?: string;
            timeoutMs?: number;
            suspected?: boolean;
        };
        BudgetKey: {
            key: string;
            name: string;
            limit: string;
            spent: string;
            reserved: string;
            available: string;
            overridden: boolean;
            atCap?: boolean;
        };
        BudgetKeys: {
            keys: components["schemas"]["BudgetKey"][];
            nextCursor: string | null;
        };
        BudgetPlace: {
            waiterId: string;
            holdId?: string;
            scopeId: string;
            holder: string;
            since: string;
            position: number;
            behind?: string;
            heldBy: components["schemas"]["HeldBy"][];
            budget: string;
            budgetId: string;
            key?: string;
            currency: string;
            amount: string;
            available: string;
            reserved: string;
        };
        BudgetSettings: {
            id: string;
            name: string;
            currency: string;
            scale: number;
            limitMinor: string;
            softLimitMinor: string | null;
            resetEvery: "DAY" | "MONTH" | "NEVER" | "WEEK";
            resetsAt: string | null;
            perRun?: boolean;
            byTag?: string;
        };
        BudgetStep: {
            budgetId: string;
            amount: string;
            settleBy?: string | null;
            messageId?: string;
            onExpiry?: "CHARGE" | "RELEASE";
        };
        BudgetView: {
            id: string;
            name: string;
            currency: string;
            scale: number;
            limitMinor: string;
            softLimitMinor: string | null;
            resetEvery: "DAY" | "MONTH" | "NEVER" | "WEEK";
            resetsAt: string | null;
            perRun?: boolean;
            byTag?: string;
            spentMinor: string;
            reservedMinor: string;
            availableMinor: string;
            limit: string;
            spent: string;
            reserved: string;
            available: string;
            createdAt: string;
            reservations?: components["schemas"]["ReservationView"][];
            waiting?: number;
            keys?: number;
            key?: string;
            overridden?: boolean;
            keysAtCap?: number;
            atCap?: boolean;
        };
        Budgets: {
            budgets: components["schemas"]["BudgetView"][];
        };
        BudgetsChangeRequest: {
            limitMinor?: string | null;
            softLimitMinor?: string | null;
            resetEvery?: ("DAY" | "MONTH" | "NEVER" | "WEEK") | null;
        };
        BudgetsChargeRequest: {
            scopeId: string;
            holder: string;
            amount: string;
            workKey: string;
        };
        BudgetsCreateRequest: {
            name: string;
            currency: string;
            scale: number;
            limitMinor: string;
            softLimitMinor?: string | null;
            resetEvery?: ("DAY" | "MONTH" | "NEVER" | "WEEK") | null;
            perRun?: boolean | null;
            byTag?: string | null;
        };
        BudgetsDeclareRequest: {
            currency?: string | null;
            scale?: number | null;
            limitMinor?: string | null;
            softLimitMinor?: string | null;
            resetEvery?: ("DAY" | "MONTH" | "NEVER" | "WEEK") | null;
            acceptEarlier?: boolean;
            perRun?: boolean | null;
            byTag?: string | null;
        };
        BudgetsReserveRequest: {
            scopeId: string;
            holder: string;
            amountMinor?: string;
            settleBy?: string | null;
            amount?: string;
            onExpiry?: "CHARGE" | "RELEASE";
            messageId?: string;
        };
        BudgetsRestoreKeyRequest: {
            key: string;
            spent: string;
        };
        BudgetsRestoreSpendingRequest: {
            current: components["schemas"]["RestoredPeriod"];
            end?: string | null;
            previous?: components["schemas"]["RestoredPeriod"] | null;
            rows?: components["schemas"]["RestoredRow"][];
        };
        BudgetsSetKeyLimitRequest: {
            key: string;
            limitMinor?: string | null;
        };
        BudgetsSettleRequest: {
            reservationId: string;
            amountMinor?: string;
            workKey: string;
            allowOverrun?: boolean;
            amount?: string;
            final?: boolean;
            transient?: boolean;
        };
        BudgetsVoidRequest: {
            reservationId: string;
            workKey: string;
            transient?: boolean;
        };
        CallBegun: {
            steps: components["schemas"]["BegunStep"][];
            once?: components["schemas"]["OnceAcquired"];
        };
        CallEnded: {
            steps: components["schemas"]["EndedStep"][];
        };
        CallsBeginRequest: {
            scopeId: string;
            holder: string;
            holderSession: string;
            steps: components["schemas"]["BeginStep"][];
        };
        CallsEndRequest: {
            steps: components["schemas"]["EndStep"][];
        };
        Cancellation: {
            messageId: string;
            message: string;
        };
        Cancellations: {
            messages: components["schemas"]["Cancellation"][];
        };
        Cause: {
            reason: string;
            count: number;
            oldestAt: string;
            newestAt: string;
            example: string;
        };
        Causes: {
            causes: components["schemas"]["Cause"][];
            partial: boolean;
        };
        Child: {
            task: components["schemas"]["TaskView"];
            children: number;
            actions: components["schemas"]["Actions"];
            cost?: string;
        };
        ClaimGranted: {
            claimId: string;
            key: string;
            scopeId: string;
            token: string;
            generation: number;
            leaseExpiresAt: string;
        };
        ClaimPlace: {
            waiterId: string;
            holdId?: string;
            scopeId: string;
            holder: string;
            since: string;
            position: number;
            behind?: string;
            heldBy: components["schemas"]["HeldBy"][];
            key: string;
        };
        ClaimReleased: {
            released: boolean;
        };
        ClaimRenewed: {
            leaseExpiresAt: string;
            generation: number;
        };
        ClaimRevoked: {
            revoked: boolean;
        };
        ClaimVerified: {
            valid: boolean;
            generation?: number;
            leaseExpiresAt?: string;
        };
        ClaimView: {
            claimId: string;
            key: string;
            scopeId: string;
            state: string;
            holder: string;
            holderSession: string;
            generation: number;
            acquiredAt: string;
            leaseExpiresAt: string | null;
            leaseSeconds: number;
            waiting: number;
            observation?: unknown;
        };
        Claims: {
            claims: components["schemas"]["ClaimView"][];
            nextCursor: string | null;
        };
        ClaimsAcquireRequest: {
            key: string;
            scopeId: string;
            holder: string;
            holderSession: string;
            leaseSeconds?: number | null;
            waitMs?: number;
            ttlSeconds?: number | null;
        };
        ClaimsReleaseRequest: {
            token: string;
            observation?: unknown;
        };
        ClaimsRenewRequest: {
            token: string;
            leaseSeconds?: number | null;
        };
        ClaimsRevokeRequest: {
            scopeId: string;
            reason?: string | null;
            generation?: number | null;
        };
        ClaimsVerifyRequest: {
            token: string;
        };
        ClusterHealth: {
            node: string;
            leader: string | null;
            leaderUrl: string | null;
            term: number;
            health: "DEGRADED" | "HEALTHY" | "NO_LEADER";
            mayLose: number;
            refusesNewWork: boolean | null;
            shortage: ("DISK" | "MEMORY") | null;
            members: components["schemas"]["MemberHealth"][];
        };
        CompleteMessage: {
            messageId: string;
            token: string;
            result?: components["schemas"]["MessageResult"] | null;
            finishScopeId?: string | null;
        };
        CompleteOnceStep: {
            scopeId: string;
            key: string;
            token: string;
            result: unknown;
        };
        Completion: {
            messageId: string;
            taskId?: string;
            state?: string;
            errorCode?: string;
        };
        Consumer: {
            kind: "BACKLOG" | "ENDED_RUNS" | "FUNCTION" | "OTHER" | "QUEUE" | "RUNS" | "SENT" | "SPENDING" | "STEPS" | "STREAMS";
            scopeId: string | null;
            run: string | null;
            runActive: boolean;
            name: string;
            records: number;
            bytes: number;
            description: string;
            remedy: string;
        };
        CostRestored: {
            cost: string;
        };
        DeadMessage: {
            id: string;
            scopeId: string;
            payload: unknown;
            attempt: number;
            priority: number;
            reason: string;
            createdAt: string;
            endedAt: string;
            deadline: string | null;
            error?: string;
            workKey?: string;
        };
        DeadMessageState: {
            messageId: string;
            state: string;
        };
        DeadMessages: {
            messages: components["schemas"]["DeadMessage"][];
            nextCursor: string | null;
        };
        Decline: {
            build: string;
            recordedBy?: string[];
        };
        Declined: {
            build?: string;
            count: number;
            taskId: string;
            since: string;
            remedy: string;
        };
        EndStep: {
            completeOnce?: components["schemas"]["CompleteOnceStep"] | null;
            failOnce?: components["schemas"]["FailOnce"] | null;
            releaseOnce?: components["schemas"]["ReleaseOnce"] | null;
            renewOnce?: components["schemas"]["RenewOnce"] | null;
            releaseGrant?: components["schemas"]["ReleaseGrantStep"] | null;
            settleReservation?: components["schemas"]["Settle"] | null;
            voidReservation?: components["schemas"]["Void"] | null;
            settleHold?: components["schemas"]["SettleHold"] | null;
            releaseHold?: components["schemas"]["ReleaseHold"] | null;
        };
        EndedHookView: {
            undo: boolean;
            succeeded: boolean;
            at: string;
        };
        EndedKeyRestored: {
            until: string;
        };
        EndedScope: {
            scopeId: string;
            effective: ("ACTIVE" | "CANCELLED" | "COMPLETED" | "EXPIRED") | null;
        };
        EndedStep: {
            completeOnce?: components["schemas"]["OnceDone"];
            failOnce?: components["schemas"]["OnceTried"];
            releaseOnce?: components["schemas"]["OnceTried"];
            renewOnce?: components["schemas"]["OnceRenewed"];
            releaseGrant?: components["schemas"]["GrantReleased"];
            settleReservation?: components["schemas"]["Settled"];
            voidReservation?: components["schemas"]["Voided"];
            settleHold?: components["schemas"]["HoldSettled"];
            releaseHold?: components["schemas"]["HoldSettled"];
            errorCode?: string;
        };
        EventEmitted: {
            eventId: string;
        };
        EventPage: {
            events: components["schemas"]["EventView"][];
            nextCursor: string;
            more?: boolean;
            incomplete?: boolean;
        };
        EventView: {
            eventId: string;
            type: string;
            aggregate: components["schemas"]["Aggregate"];
            scopeId: string | null;
            createdAt: string;
            payload: unknown;
            task?: components["schemas"]["TaskView"];
        };
        EventsEmitRequest: {
            scopeId: string;
            type: string;
            payload?: unknown;
            messageId?: string | null;
            token?: string | null;
        };
        Explained: {
            id: string;
            kind: "allowance" | "budget" | "claim" | "hold" | "message" | "permit" | "task";
            name: string;
            scopeId: string;
            holder: string;
            units: number;
            since: string;
            state: string;
            position: number;
            reasons: components["schemas"]["Reason"][];
            label?: string;
            key?: string;
            amount?: string;
            currency?: string;
            actions?: components["schemas"]["Actions"];
        };
        ExportedJob: {
            exportedJob: number;
            queue: string;
            job: components["schemas"]["TaskView"];
            input: unknown;
            runs: components["schemas"]["HandlerRun"][];
            historyId: string;
            historyFormat?: number;
            importedDelivery?: number;
            inherited?: number;
            records: components["schemas"]["StepView"][];
            messages: components["schemas"]["SentView"][];
            subAgents: components["schemas"]["TaskView"][];
            nextCursor: string | null;
        };
        FailOnce: {
            scopeId: string;
            key: string;
            token: string;
            error: string;
            maxAttempts: number;
        };
        FailedAttempt: {
            taskId: string;
            attempt: number;
            error: string;
        };
        FailedTask: {
            id: string;
            label: string;
            taskKey: string;
            mailboxId: string;
            queue: string;
            scopeId: string;
            runId: string;
            runName: string | null;
            generation: number;
            attempt: number;
            error: string;
            endedAt: string;
            retryable: boolean;
            obstacle?: string;
            runKey?: string;
            cause?: components["schemas"]["FailureCauseView"];
            parentId?: string;
            received?: boolean;
        };
        FailedTasks: {
            tasks: components["schemas"]["FailedTask"][];
            total?: number;
            nextCursor: string | null;
        };
        Failure: {
            taskId: string;
            jobId: string;
            state: "CANCELLED" | "EXPIRED" | "FAILED" | "PENDING" | "RUNNING" | "SUCCEEDED";
            reason: string;
            input: unknown;
            tags: {
                [key: string]: string;
            };
            undo: boolean;
            cause?: components["schemas"]["FailureCauseView"];
            step?: string;
        };
        FailureCause: {
            code: string;
            budget?: string | null;
            key?: string | null;
            exhausted?: boolean;
        };
        FailureCauseView: {
            code: string;
            exhausted: boolean;
            budget?: string;
            key?: string;
        };
        FailureReceived: {
            retriedAs?: string;
        };
        Family: {
            ancestors: components["schemas"]["TaskLink"][];
            moreAncestors: boolean;
            counts: {
                [key: string]: number;
            };
            waiting: components["schemas"]["WaitingCount"];
            children: components["schemas"]["Child"][];
            nextCursor: string | null;
        };
        FamilyCost: {
            cost: string;
            estimatedCost: string;
            withoutHistory: number;
            partial: boolean;
            descendants?: number;
        };
        FencedWrite: {
            messageId: string;
            token: string;
            stream: components["schemas"]["StreamWrite"];
        };
        FiredTimer: {
            id: string;
            token: string;
            firedAt: string;
            fireAt: string;
            name?: string;
        };
        FiredTimers: {
            timers: components["schemas"]["FiredTimer"][];
            scopeState?: string;
        };
        GrantReleased: {
            released: boolean;
        };
        GrantRenewed: {
            leaseExpiresAt: string;
            generation: number;
        };
        GrantView: {
            id: string;
            scopeId: string;
            holder: string;
            holderSession: string;
            units: number;
            generation: number;
            acquiredAt: string;
            leaseExpiresAt: string;
            leaseSeconds: number;
        };
        GrantsReleaseRequest: {
            token: string;
            observation?: unknown;
        };
        GrantsRenewRequest: {
            token: string;
            leaseSeconds?: number | null;
        };
        GroupCreated: {
            groupId: string;
            scopeId: string;
            state: "FINALIZED" | "OPEN" | "SEALED";
            created?: boolean;
            ownerKey?: string;
        };
        GroupSubmitted: {
            taskId: string;
            created: boolean;
        };
        GroupSubmittedMany: {
            tasks: components["schemas"]["GroupSubmitted"][];
        };
        GroupView: {
            id: string;
            scopeId: string;
            parentScopeId: string | null;
            mailboxId: string;
            state: "FINALIZED" | "OPEN" | "SEALED";
            condition: "ALL_TERMINAL" | "FIRST_ACCEPTED" | "N_ACCEPTED";
            threshold: number | null;
            expectedMembers: number | null;
            members: number;
            accepted: number;
            rejected: number;
            outcome: string | null;
            outcomeReason: string | null;
            deadline: string | null;
            createdAt: string;
            pending?: number;
            name?: string;
        };
        GroupsCreateRequest: {
            mailboxId: string;
            condition: "ALL_TERMINAL" | "FIRST_ACCEPTED" | "N_ACCEPTED";
            threshold?: number | null;
            expectedMembers?: number | null;
            deadline?: string | null;
            parentScopeId?: string | null;
            callerTaskId?: string | null;
            ttlMs?: number | null;
            name?: string | null;
            fingerprint?: string | null;
            ownerKey?: string | null;
            ownerId?: string | null;
            cancelWithOwner?: boolean;
            ownerStep?: number | null;
            cancelWithStep?: boolean;
            ownerOnly?: boolean;
        };
        GroupsJoinRequest: {
            taskId: string;
        };
        GroupsSubmitManyRequest: {
            tasks: components["schemas"]["NewTask"][];
        };
        GroupsSubmitRequest: {
            taskKey: string;
            deadline?: string | null;
            requirements?: components["schemas"]["Requirements"] | null;
            workLimit?: string | null;
            priority?: number;
            delaySeconds?: number;
            delayMs?: number | null;
            keepPosition?: boolean;
            retriedAt?: string | null;
            originId?: string | null;
            traceparent?: string | null;
            tracestate?: string | null;
            parentId?: string | null;
            unstreamed?: boolean;
            keyedBy?: ("CALLER" | "INPUT" | "SEND") | null;
            input?: unknown;
            label?: string | null;
            useRun?: boolean;
            partition?: string | null;
            perPartition?: number | null;
        };
        HandlerRun: {
            id: string;
            name: string | null;
            key: string | null;
            tags: {
                [key: string]: string;
            };
        };
        HeldBy: {
            holder: string;
            leaseExpiresAt: string;
            units?: number;
        };
        HeldGrant: {
            grantId: string;
            token: string;
        };
        HeldUnits: {
            name: string;
            units?: number;
            key?: string | null;
        };
        History: {
            now: string;
            history: components["schemas"]["MilestoneView"][];
            nextCursor: string | null;
        };
        HoldAcquired: {
            holdId: string;
            token: string;
            leaseExpiresAt: string;
            grants: components["schemas"]["HeldGrant"][];
            reservations: string[];
        };
        HoldFound: {
            hold: components["schemas"]["LabelledHold"] | null;
        };
        HoldLabelled: {
            holdId: string;
            state: string;
        };
        HoldRenewed: {
            leaseExpiresAt: string;
            generation: number;
        };
        HoldRequirements: {
            quotas?: components["schemas"]["HeldUnits"][];
            pools?: components["schemas"]["HeldUnits"][];
            budgets?: components["schemas"]["NeededMoney"][];
        };
        HoldSettled: {
            holdId: string;
            state: string;
        };
        HoldStep: {
            requirements: components["schemas"]["HoldRequirements"];
            leaseSeconds?: number | null;
            onExpiry?: "CHARGE" | "RELEASE";
        };
        HoldWithdrawn: {
            holdId: string | null;
        };
        HoldersView: {
            now: string;
            holders: components["schemas"]["Worker"][];
            nextCursor: string | null;
        };
        Holding: {
            kind: "claim" | "hold" | "message" | "once" | "permit" | "task";
            id: string;
            name: string;
            scopeId: string;
            generation: number;
            since: string;
            leaseExpiresAt: string;
            leaseSeconds: number;
            units?: number;
            attempt?: number;
            label?: string;
        };
        HoldsAcquireRequest: {
            scopeId: string;
            holder: string;
            holderSession: string;
            requirements: components["schemas"]["HoldRequirements"];
            leaseSeconds?: number | null;
            waitMs?: number;
            ttlSeconds?: number | null;
            onExpiry?: "CHARGE" | "RELEASE";
            model?: string;
            tentative?: boolean;
            taskId?: string | null;
        };
        HoldsFindRequest: {
            label: string;
        };
        HoldsLabelRequest: {
            token: string;
            label: string;
            note?: string;
        };
        HoldsReleaseRequest: {
            token: string;
            transient?: boolean;
        };
        HoldsRenewRequest: {
            token: string;
            leaseSeconds?: number | null;
        };
        HoldsSettleRequest: {
            token: string;
            quotas?: components["schemas"]["UsedUnits"][];
            budgets?: components["schemas"]["UsedMoney"][];
            inputTokens?: number;
            outputTokens?: number;
            transient?: boolean;
            estimated?: boolean;
            priceList?: string | null;
        };
        HoldsWithdrawRequest: {
            idempotencyKey: string;
        };
        HookHeld: {
            held: boolean;
        };
        HookView: {
            queue: string;
            undo: boolean;
            failed: boolean;
            taskId?: string;
            heldUntil?: string;
        };
        IdempotencyAcknowledgeRequest: {
            keys: string[];
        };
        JobOptionsView: {
            keyedBy: "CALLER" | "INPUT" | "SEND";
            partitioned: boolean;
            ttlMs: number | null;
            perPartition: number | null;
        };
        KeyView: {
            id: string;
            key?: string;
            spaceId: string;
            name: string | null;
            permissions: string[];
            expiresAt: string | null;
            createdAt: string;
        };
        KeyedTasks: {
            hasUnfinished: boolean;
        };
        Keys: {
            keys: components["schemas"]["ListedKey"][];
            nextCursor: string | null;
        };
        KeysCreateRequest: {
            name?: string | null;
            permissions?: components["schemas"]["Permission"][] | null;
            expiresAt?: string | null;
        };
        KeysRotateRequest: {
            expiresAt?: string | null;
            overlapSeconds?: number;
        };
        LabelledHold: {
            holdId: string;
            token: string;
            note: string;
            quotas: {
                [key: string]: number;
            };
            budgets: string[];
        };
        LimitNames: {
            allowances: string[];
            permits: string[];
            budgets: string[];
        };
        ListedKey: {
            id: string;
            key?: string;
            spaceId: string;
            name: string | null;
            permissions: string[];
            expiresAt: string | null;
            createdAt: string;
            lastUsedAt: string | null;
        };
        Lost: {
            kind: string;
            id: string;
            name: string;
            takenBy?: string;
            label?: string;
        };
        MailboxList: {
            mailboxes: components["schemas"]["MailboxSettings"][];
        };
        MailboxSettings: {
            id: string;
            name: string;
            mode: string;
            backlogLimit: number | null;
            maxAttempts: number;
            retryDelaySeconds: number;
            deadLetter: boolean;
            requirements: components["schemas"]["RequirementsView"] | null;
            createdAt: string;
            paused?: boolean;
            onFailure?: string;
            jobOptions?: components["schemas"]["JobOptionsView"];
        };
        MailboxView: {
            id: string;
            name: string;
            mode: string;
            backlogLimit: number | null;
            maxAttempts: number;
            retryDelaySeconds: number;
            deadLetter: boolean;
            requirements: components["schemas"]["RequirementsView"] | null;
            createdAt: string;
            paused?: boolean;
            onFailure?: string;
            jobOptions?: components["schemas"]["JobOptionsView"];
            ready: number;
            delayed: number;
            leased: number;
            dead: number;
        };
        MailboxesChangeRequest: {
            backlogLimit?: number | null;
            maxAttempts?: number | null;
            retryDelaySeconds?: number | null;
            deadLetter?: boolean | null;
            requirements?: components["schemas"]["Requirements"] | null;
            onFailure?: ("NONE" | "NOTIFY" | "UNDO") | null;
        };
        MailboxesCreateRequest: {
            name: string;
            mode?: string | null;
            backlogLimit?: number | null;
            maxAttempts?: number | null;
            retryDelaySeconds?: number | null;
            deadLetter?: boolean | null;
            requirements?: components["schemas"]["Requirements"] | null;
            onFailure?: ("NONE" | "NOTIFY" | "UNDO") | null;
        };
        MailboxesDeclareRequest: {
            mode?: string | null;
            backlogLimit?: number | null;
            maxAttempts?: number | null;
            retryDelaySeconds?: number | null;
            deadLetter?: boolean | null;
            requirements?: components["schemas"]["Requirements"] | null;
            onFailure?: ("NONE" | "NOTIFY" | "UNDO") | null;
            acceptEarlier?: boolean;
        };
        MailboxesSetJobOptionsRequest: {
            keyedBy: "CALLER" | "INPUT" | "SEND";
            partitioned?: boolean;
            ttlMs?: number | null;
            perPartition?: number | null;
        };
        ManyChanged: {
            changed: number;
            skipped: number;
            nextCursor: string | null;
        };
        MemberHealth: {
            id: string;
            url: string | null;
            state: "candidate" | "follower" | "leader" | "unreachable";
            lag: number | null;
            counts: boolean | null;
            memory: ("CRITICAL" | "FULL" | "LOW" | "OK") | null;
            membership: "learner" | "leaving" | "voter";
        };
        MessageRenewed: {
            leaseExpiresAt: string;
            generation: number;
        };
        MessageResult: {
            payload: unknown;
        };
        MessageSent: {
            messageId: string;
            state: string;
            created: boolean;
        };
        MessageSettled: {
            messageId: string;
            taskId?: string;
            state?: string;
            declined?: boolean;
        };
        MessageView: {
            id: string;
            mailboxId: string;
            scopeId: string;
            state: string;
            attempt: number;
            priority: number;
            createdAt: string;
            deadline: string | null;
            payload?: unknown;
            workKey?: string;
            taskId?: string;
            taskKey?: string;
            holder?: string;
            leaseExpiresAt?: string;
            error?: string;
            reason?: string;
            endedAt?: string;
            traceback?: string;
        };
        MessagesAppendStepsRequest: {
            token: string;
            format: number;
            records?: components["schemas"]["NewRecord"][];
            discard?: number[];
            keepMs?: number | null;
            stream?: components["schemas"]["StreamWrite"] | null;
        };
        MessagesCancellationsRequest: {
            messageIds: string[];
        };
        MessagesCompleteManyRequest: {
            messages: components["schemas"]["CompleteMessage"][];
        };
        MessagesCompleteRequest: {
            token: string;
            result?: components["schemas"]["MessageResult"] | null;
            finishScopeId?: string | null;
        };
        MessagesCompleted: {
            messages: components["schemas"]["Completion"][];
        };
        MessagesDiscardManyRequest: {
            reason?: string | null;
            limit?: number;
            cursor?: string | null;
        };
        MessagesHoldHookRequest: {
            token: string;
            holdMs: number;
        };
        MessagesNackRequest: {
            token: string;
            retry: boolean;
            error?: string | null;
            delaySeconds?: number | null;
            delayMs?: number | null;
            traceback?: string | null;
            discardInput?: boolean;
            cause?: components["schemas"]["FailureCause"] | null;
            errorSource?: ("child" | "provider" | "replay") | null;
            decline?: components["schemas"]["Decline"] | null;
        };
        MessagesPostponeRequest: {
            token: string;
            delayMs: number;
            waits?: components["schemas"]["AwaitedTarget"][] | null;
        };
        MessagesReceiveRequest: {
            scopeId: string;
            holder: string;
            holderSession: string;
            leaseSeconds?: number | null;
            waitMs?: number;
            includeDescendants?: boolean;
            historyFormat?: number | null;
            build?: string | null;
        };
        MessagesRenewRequest: {
            token: string;
            leaseSeconds?: number | null;
        };
        MessagesRequeueManyRequest: {
            reason?: string | null;
            limit?: number;
            cursor?: string | null;
        };
        MessagesSendRequest: {
            scopeId: string;
            payload?: unknown;
            workKey?: string | null;
            deadline?: string | null;
            delaySeconds?: number;
            priority?: number;
        };
        MessagesTakeBackRequest: {
            token: string;
        };
        MessagesWithdrawRequest: {
            idempotencyKey: string;
        };
        MilestoneView: {
            kind: "DECISION" | "LOSS" | "TAKEOVER";
            eventId: string;
            type: string;
            aggregate: components["schemas"]["Aggregate"];
            scopeId: string | null;
            createdAt: string;
            payload: unknown;
        };
        MoneyNeeded: {
            name: string;
            reserveMinor: string;
            reserve?: string;
        };
        NeededMoney: {
            name: string;
            reserveMinor?: string;
            reserve?: string;
        };
        NeededUnits: {
            name: string;
            units?: number;
        };
        NewPiece: {
            key: string;
            kind?: "model" | "reasoning" | "text" | "tool" | "tool-result";
            name?: string;
            text?: string;
            reset?: boolean;
            end?: boolean;
            step?: string;
            stepNumber?: number;
        };
        NewRecord: {
            number: number;
            kind: "model" | "note" | "outcome" | "part" | "step" | "wait";
            body: string;
            name?: string | null;
            parent?: number | null;
            ends?: number | null;
            receives?: number | null;
            failed?: boolean;
            until?: string | null;
            durationMs?: number | null;
            inputTokens?: number | null;
            outputTokens?: number | null;
            cost?: string | null;
            estimated?: boolean;
            topics?: string[] | null;
            question?: unknown;
            closes?: string | null;
            waitedMs?: number | null;
        };
        NewRunTask: {
            taskKey: string;
            input?: unknown;
            deadline?: string | null;
            requirements?: components["schemas"]["Requirements"] | null;
            workLimit?: string | null;
            priority?: number;
            delaySeconds?: number;
            delayMs?: number | null;
            keepPosition?: boolean;
            retriedAt?: string | null;
            originId?: string | null;
            traceparent?: string | null;
            tracestate?: string | null;
            parentId?: string | null;
            unstreamed?: boolean;
            keyedBy?: ("CALLER" | "INPUT" | "SEND") | null;
            label?: string | null;
            useRun?: boolean;
            partition?: string | null;
            perPartition?: number | null;
            subscriberId?: string | null;
            ttlMs?: number | null;
            submissionId?: string | null;
            inputHash?: string | null;
            isRow?: boolean;
        };
        NewTask: {
            taskKey: string;
            input?: unknown;
            deadline?: string | null;
            requirements?: components["schemas"]["Requirements"] | null;
            workLimit?: string | null;
            priority?: number;
            delaySeconds?: number;
            delayMs?: number | null;
            keepPosition?: boolean;
            retriedAt?: string | null;
            originId?: string | null;
            traceparent?: string | null;
            tracestate?: string | null;
            parentId?: string | null;
            unstreamed?: boolean;
            keyedBy?: ("CALLER" | "INPUT" | "SEND") | null;
            label?: string | null;
            useRun?: boolean;
            partition?: string | null;
            perPartition?: number | null;
        };
        OnceAcquireRequest: {
            scopeId: string;
            key: string;
            holder: string;
            holderSession: string;
            leaseSeconds?: number | null;
            fingerprint?: string | null;
            ttlMs?: number | null;
            ownerKey?: string | null;
            ownerId?: string | null;
        };
        OnceAcquired: {
            state: "ACQUIRED" | "DONE" | "FAILED" | "HELD" | "MISMATCH";
            attempts: number;
            token?: string;
            generation?: number;
            leaseExpiresAt?: string;
            result?: unknown;
            lastError?: string;
            fingerprint?: string;
            workId?: string;
        };
        OnceCompleteRequest: {
            scopeId: string;
            key: string;
            token: string;
            result?: unknown;
        };
        OnceDone: {
            state: "DONE";
        };
        OnceFailRequest: {
            scopeId: string;
            key: string;
            token: string;
            error: string;
            maxAttempts: number;
        };
        OnceForgetRequest: {
            scopeId: string;
            key: string;
            fingerprint?: string | null;
            failedOnly?: boolean;
            failedBefore?: string | null;
        };
        OnceForgotten: {
            state: "ABSENT" | "FORGOTTEN" | "HELD" | "MISMATCH";
            generation?: number;
            fingerprint?: string;
        };
        OnceReleaseRequest: {
            scopeId: string;
            key: string;
            token: string;
        };
        OnceRenewRequest: {
            scopeId: string;
            key: string;
            token: string;
            leaseSeconds?: number | null;
        };
        OnceRenewed: {
            leaseExpiresAt: string;
        };
        OnceRun: {
            key: string;
            scopeId: string;
            holder: string;
            since: string;
            leaseExpiresAt: string;
        };
        OnceStep: {
            key: string;
            leaseSeconds?: number | null;
            fingerprint?: string | null;
            ttlMs?: number | null;
            ownerKey?: string | null;
            ownerId?: string | null;
        };
        OnceTried: {
            state: "FAILED" | "OPEN";
            attempts: number;
        };
        OnceView: {
            state: "DONE" | "FAILED" | "HELD" | "OPEN";
            attempts: number;
            leaseExpiresAt?: string;
            result?: unknown;
            lastError?: string;
            scopeState?: string;
            expiresAt?: string;
        };
        OrganizationUsage: {
            id: string;
            name: string;
            suspended: boolean;
            operations: components["schemas"]["Used"];
            resetsAt: string;
            agents: components["schemas"]["Used"];
            spaces: components["schemas"]["Used"];
            retentionDays: number | null;
            payloadBytes: number | null;
        };
        PartitionView: {
            name: string;
            scopeId: string;
            waiting: number;
            running: number;
            perPartition?: number;
        };
        Permission: "admin" | "content" | "read" | "resource_config" | "work";
        PermitWaiterView: {
            waiterId: string;
            permitId: string;
            scopeId: string;
            state: "ACQUIRED" | "CANCELLED" | "EXPIRED" | "SIGNALED" | "WAITING";
            units: number;
            holder: string;
            position: number;
            since: string;
            expiresAt?: string;
            grantId?: string;
        };
        PermitsAcquireRequest: {
            scopeId: string;
            holder: string;
            holderSession: string;
            units?: number | null;
            leaseSeconds?: number | null;
            waiterId?: string | null;
            waitMs?: number;
            ttlSeconds?: number | null;
            key?: string | null;
            taskId?: string | null;
        };
        PermitsCreateRequest: {
            name: string;
            units: number;
        };
        PermitsDeclareRequest: {
            units?: number | null;
            acceptEarlier?: boolean;
        };
        PermitsResizeRequest: {
            units: number;
        };
        PermitsWaitRequest: {
            scopeId: string;
            units: number;
            holder: string;
            ttlSeconds?: number;
        };
        PieceView: {
            cursor: string;
            part: string;
            jobId: string;
            queue: string;
            kind: "incomplete" | "model" | "question" | "reasoning" | "text" | "tool" | "tool-result";
            text: string;
            reset: boolean;
            name?: string;
            end?: boolean;
            step?: string;
            stepId?: string;
        };
        PoolDeclared: {
            id: string;
            name: string;
            units: number;
            unitsTotal: number;
        };
        PoolPlace: {
            waiterId: string;
            holdId?: string;
            scopeId: string;
            holder: string;
            since: string;
            position: number;
            behind?: string;
            heldBy: components["schemas"]["HeldBy"][];
            permit: string;
            permitId: string;
            key?: string;
            units: number;
            state: "SIGNALED" | "WAITING";
            free: number;
            of: number;
        };
        PoolStep: {
            permitId: string;
            units?: number;
            key?: string | null;
            leaseSeconds?: number | null;
        };
        PoolView: {
            id: string;
            name: string;
            units: number;
            unitsTotal: number;
            unitsInUse: number;
            unitsAvailable: number;
            waiting: number;
            grantCount: number;
            grants: components["schemas"]["GrantView"][];
            keys?: number;
        };
        PoolViews: {
            permits: components["schemas"]["PoolView"][];
        };
        Progress: {
            jobId: string;
            queue: string;
            state: "cancelled" | "expired" | "failed" | "limited" | "queued" | "retrying" | "succeeded" | "waiting" | "working";
            hasWorker?: boolean;
            attempt?: number;
            retryAt?: string;
            cause?: "cap" | "diverged" | "error" | "provider";
        };
        PurgeView: {
            id: string;
            state: "DONE" | "RUNNING";
            purged: number;
            skipped: number;
            freedRecords: number;
            freedBytes: number;
            erasedEvents?: number;
            hookQueue?: string;
            failedUndoQueue?: string;
        };
        PurgesCreateRequest: {
            scopeId?: string | null;
            olderThanSeconds?: number | null;
            resultsOlderThanSeconds?: number | null;
            tags?: {
                [key: string]: string;
            } | null;
            erase?: boolean;
        };
        PurgesRestoreKeyRequest: {
            keyDigest: string;
            state: "CANCELLED" | "COMPLETED" | "EXPIRED";
            until: string;
        };
        QuestionView: {
            id: string;
            state: "answered" | "ended" | "expired" | "open" | "withdrawn";
            data?: unknown;
            since: string;
            until: string | null;
            answeredBy?: string;
            step: number;
            taskId: string;
            taskState: "CANCELLED" | "EXPIRED" | "FAILED" | "PENDING" | "RUNNING" | "SUCCEEDED";
            label: string;
            mailboxId: string;
            scopeId: string;
        };
        Questions: {
            questions: components["schemas"]["QuestionView"][];
            nextCursor: string | null;
        };
        QueueList: {
            now: string;
            queues: components["schemas"]["QueueView"][];
            nextCursor: string | null;
        };
        QueueNow: {
            mailboxId: string;
            name: string;
            mode: string;
            ready: number;
            delayed: number;
            leased: number;
            dead: number;
            failed: number;
            paused: boolean;
            backlogLimit: number | null;
            oldestReadyAt?: string;
            longestSince?: string;
            usualMs?: number;
            lastTakenAt?: string;
            untakenSince?: string;
            missingFormat?: number;
            needs: components["schemas"]["Wanted"][];
            durable?: number;
            declined?: components["schemas"]["Declined"][];
            pendingHooks?: number;
            waiting?: components["schemas"]["WaitingCount"];
            partitionCount: number;
            partial?: boolean;
            now: string;
            partitions: components["schemas"]["PartitionView"][];
        };
        QueueView: {
            mailboxId: string;
            name: string;
            mode: string;
            ready: number;
            delayed: number;
            leased: number;
            dead: number;
            failed: number;
            paused: boolean;
            backlogLimit: number | null;
            oldestReadyAt?: string;
            longestSince?: string;
            usualMs?: number;
            lastTakenAt?: string;
            untakenSince?: string;
            missingFormat?: number;
            needs: components["schemas"]["Wanted"][];
            durable?: number;
            declined?: components["schemas"]["Declined"][];
            pendingHooks?: number;
            waiting?: components["schemas"]["WaitingCount"];
            partitionCount: number;
            partial?: boolean;
        };
        QuotaStep: {
            allowanceId: string;
            units?: number;
            key?: string | null;
        };
        Reason: {
            code: "COOLDOWN" | "DECLINED" | "DELAYED" | "ENDED" | "LIMITED" | "LINE" | "MONEY" | "OWNED" | "PARTITION" | "PAUSED" | "POSTPONED" | "SLOT" | "TAKE" | "UNITS";
            message: string;
            until?: string;
            ahead?: number;
            unitsAhead?: number;
            free?: number;
            missing?: number;
            holder?: string;
            name?: string;
        };
        Received: {
            message: components["schemas"]["ReceivedMessage"];
            token: string;
            generation: number;
            leaseExpiresAt: string;
        };
        ReceivedMessage: {
            id: string;
            payload: unknown;
            attempt: number;
            scopeId: string;
            deadline: string | null;
            taskId?: string;
            taskKey?: string;
            workKey?: string;
        };
        Refusal: {
            budget: string;
            message: string;
            key?: string;
        };
        ReleaseGrantStep: {
            grantId: string;
            token: string;
        };
        ReleaseHold: {
            holdId: string;
            token: string;
            transient?: boolean;
        };
        ReleaseOnce: {
            scopeId: string;
            key: string;
            token: string;
        };
        RenewOnce: {
            scopeId: string;
            key: string;
            token: string;
            leaseSeconds?: number | null;
        };
        Requirements: {
            pools?: components["schemas"]["NeededUnits"][];
            quotas?: components["schemas"]["NeededUnits"][];
            budgets?: components["schemas"]["NeededMoney"][];
        };
        RequirementsView: {
            pools: components["schemas"]["UnitsNeeded"][];
            quotas: components["schemas"]["UnitsNeeded"][];
            budgets: components["schemas"]["MoneyNeeded"][];
        };
        ReservationView: {
            id: string;
            scopeId: string;
            holder: string;
            amountMinor: string;
            reservedMinor: string;
            spentMinor: string;
            state: "ACTIVE" | "RELEASED" | "SETTLED" | "VOIDED";
            settleBy: string | null;
            createdAt: string;
            stale: boolean;
            amount: string;
            reserved: string;
            spent: string;
            endedAt?: string;
            key?: string;
        };
        Reserved: {
            reservationId: string;
            reservedMinor: string;
            state: "ACTIVE" | "RELEASED" | "SETTLED" | "VOIDED";
            reserved?: string;
        };
        ResourceDeleted: {
            id: string;
            name: string;
            deleted: boolean;
        };
        ResponsesAcknowledged: {
            deleted: number;
        };
        RestoredMessage: {
            number: number;
            topic: string;
            at: string;
            state: "discarded" | "pending" | "received";
            key?: string | null;
            data?: unknown;
            receivedBy?: number;
            step?: number | null;
            offer?: boolean;
        };
        RestoredPeriod: {
            spent: string;
            start?: string | null;
        };
        RestoredRecord: {
            number: number;
            kind: "model" | "note" | "outcome" | "part" | "step" | "wait";
            body: string;
            name?: string | null;
            parent?: number | null;
            ends?: number | null;
            receives?: number | null;
            failed?: boolean;
            until?: string | null;
            durationMs?: number | null;
            inputTokens?: number | null;
            outputTokens?: number | null;
            cost?: string | null;
            estimated?: boolean;
            topics?: string[] | null;
            question?: unknown;
            closes?: string | null;
            waitedMs?: number | null;
            at: string;
            attempt: number;
            generation: number;
            delivery: number;
            holder: string;
            discarded?: boolean;
            endedBy?: number | null;
            ending?: ("failed" | "succeeded" | "timed_out") | null;
            receivedBytes?: number;
            isQuestion?: boolean;
            answer?: number | null;
            answeredBy?: string | null;
        };
        RestoredRow: {
            tag?: string | null;
            name?: string | null;
            others?: boolean;
            overall?: components["schemas"]["RestoredTotals"] | null;
            current?: components["schemas"]["RestoredTotals"] | null;
            previous?: components["schemas"]["RestoredTotals"] | null;
        };
        RestoredTotals: {
            amount: string;
            calls?: number;
            inputTokens?: number;
            outputTokens?: number;
            estimated?: string;
            priceLists?: string[];
        };
        Revoked: {
            id: string;
            revoked: boolean;
        };
        RotatedKey: {
            id: string;
            key?: string;
            spaceId: string;
            name: string | null;
            permissions: string[];
            expiresAt: string | null;
            createdAt: string;
            replaces: string;
            replacedExpiresAt: string;
        };
        RunView: {
            now: string;
            run: components["schemas"]["ScopeView"];
            workers: components["schemas"]["Worker"][];
            waiting: components["schemas"]["PoolPlace"][];
            waitingAllowances: components["schemas"]["AllowancePlace"][];
            waitingClaims: components["schemas"]["ClaimPlace"][];
            tasks: {
                [key: string]: number;
            };
            onceKeys: number;
            nextCursor: string | null;
            waitingBudgets?: components["schemas"]["BudgetPlace"][];
        };
        RunsJoinRequest: {
            deadline?: string | null;
        };
        ScheduleCancelled: {
            cancelled: boolean;
        };
        ScheduleView: {
            id: string;
            name: string;
            scopeId: string;
            mailboxId: string;
            nextFireAt: string | null;
            everySeconds?: number;
            cron?: string;
            timeZone?: string;
            waitsForTask?: boolean;
            errorCode?: string;
            lastTaskId?: string;
            lastFiredAt?: string;
        };
        Schedules: {
            schedules: components["schemas"]["ScheduleView"][];
            nextCursor: string | null;
        };
        SchedulesCancelRequest: {
            scopeId: string;
            mailboxId: string;
            name: string;
        };
        SchedulesDeclareRequest: {
            scopeId: string;
            mailboxId: string;
            name: string;
            everySeconds?: number | null;
            cron?: string | null;
            timeZone?: string | null;
            input?: unknown;
            requirements?: components["schemas"]["Requirements"] | null;
            ttlMs?: number | null;
            at?: string | null;
            lastTaskKey?: string | null;
            imported?: boolean;
            keyedBy?: ("CALLER" | "INPUT" | "SEND") | null;
            label?: string | null;
            useRun?: boolean;
            partition?: string | null;
            perPartition?: number | null;
        };
        ScopeView: {
            id: string;
            name: string | null;
            parentId: string | null;
            storedState: "ACTIVE" | "CANCELLED" | "COMPLETED" | "EXPIRED";
            effective: "ACTIVE" | "CANCELLED" | "COMPLETED" | "EXPIRED";
            deadline: string | null;
            createdAt: string;
            key?: string;
            tags?: {
                [key: string]: string;
            };
            endedAt?: string;
            group?: boolean;
            batch?: boolean;
        };
        Scopes: {
            scopes: components["schemas"]["ScopeView"][];
            nextCursor: string | null;
        };
        ScopesCreateRequest: {
            name?: string | null;
            parentId?: string | null;
            deadline?: string | null;
            childLimit?: number | null;
            key?: string | null;
            tags?: {
                [key: string]: string;
            } | null;
            sharesCap?: boolean;
            batch?: string | null;
        };
        SentToTask: {
            number: number;
            duplicate: boolean;
            discarded?: boolean;
        };
        SentView: {
            number: number;
            topic: string;
            at: string;
            state: "discarded" | "pending" | "received";
            data?: unknown;
            step?: number;
        };
        Settle: {
            budgetId: string;
            reservationId: string;
            amountMinor?: string;
            workKey: string;
            allowOverrun?: boolean;
            amount?: string;
            final?: boolean;
            transient?: boolean;
        };
        SettleHold: {
            holdId: string;
            token: string;
            quotas?: components["schemas"]["UsedUnits"][];
            budgets?: components["schemas"]["UsedMoney"][];
            inputTokens?: number;
            outputTokens?: number;
            transient?: boolean;
            estimated?: boolean;
            priceList?: string | null;
        };
        Settled: {
            reservationId: string;
            state: "ACTIVE" | "RELEASED" | "SETTLED" | "VOIDED";
            chargedMinor: string;
            unchargedMinor: string;
            remainingMinor: string;
            charged?: string;
            uncharged?: string;
            remaining?: string;
        };
        Short: {
            kind: string;
            id: string;
            name: string;
            message: string;
            until?: string;
        };
        SpaceUsage: {
            id: string;
            name: string;
            operations: number;
            records: number;
            bytes: number;
        };
        SpendingPeriod: {
            budgetId: string;
            budget: string;
            currency: string;
            start: string | null;
            end: string | null;
            total?: string;
            incomplete?: string;
        };
        SpendingReport: {
            spending: components["schemas"]["SpendingRow"][];
            nextCursor: string | null;
            periods: components["schemas"]["SpendingPeriod"][];
        };
        SpendingRestored: {
            rows: number;
        };
        SpendingRow: {
            budgetId: string;
            budget: string;
            currency: string;
            kind: "IDLE_TAGS" | "MODEL" | "NO_MODEL" | "NO_TAG" | "OTHER_MODELS" | "PURGED_RUNS" | "RUN" | "TAG" | "UNTRACKED";
            name?: string;
            scopeId?: string;
            key?: string;
            ancestors?: string[];
            amount: string;
            calls: number;
            inputTokens: number;
            outputTokens: number;
            estimated?: string;
            priceLists?: string[];
        };
        StepView: {
            number: number;
            kind: "model" | "note" | "outcome" | "part" | "step" | "wait";
            at: string;
            attempt: number;
            generation: number;
            delivery: number;
            holder: string;
            state?: "failed" | "started" | "succeeded" | "timed_out" | "withdrawn";
            name?: string;
            parent?: number;
            body?: string;
            ends?: number;
            receives?: number;
            failed?: boolean;
            until?: string;
            topics?: string[];
            durationMs?: number;
            waitedMs?: number;
            inputTokens?: number;
            outputTokens?: number;
            cost?: string;
            estimated?: boolean;
            discarded?: boolean;
            isQuestion?: boolean;
            question?: unknown;
            answer?: number;
            answeredBy?: string;
            closes?: string;
        };
        Steps: {
            historyId: string;
            format?: number;
            importedDelivery?: number;
            keepMs?: number;
            keptUntil?: string;
            input?: unknown;
            undone?: boolean;
            inherited?: number;
            lastRecord: number;
            recordCount: number;
            bytes: number;
            records: components["schemas"]["StepView"][];
            messages: components["schemas"]["SentView"][];
            nextRecord: number;
            nextMessage: number;
            more: boolean;
        };
        StepsAppended: {
            lastRecord: number;
            stream?: "full" | "stale" | "written";
        };
        StoppedWork: {
            messages: components["schemas"]["Cancellation"][];
            scopes: components["schemas"]["EndedScope"][];
        };
        Storage: {
            now: string;
            records: number;
            maxRecords: number;
            bytes: number;
            maxBytes: number;
            measuredSince: string | null;
            recordsPerDay: number | null;
            bytesPerDay: number | null;
            limitedBy: "bytes" | "records";
            fullAt: string | null;
            forecast: string;
            consumers: components["schemas"]["Consumer"][];
            retentionSeconds: number;
            retentionShortenedBy: string | null;
            retention: string;
        };
        StreamError: {
            code: string;
            message: string;
        };
        StreamPage: {
            index: number;
            jobId: string;
            pieces: components["schemas"]["PieceView"][];
            cursor: string | null;
            more?: boolean;
            state?: "CANCELLED" | "EXPIRED" | "FAILED" | "PENDING" | "RUNNING" | "SUCCEEDED";
            error?: components["schemas"]["StreamError"];
            status?: components["schemas"]["TreeProgress"];
        };
        StreamPosition: {
            taskId: string;
            after?: string | null;
            own?: boolean;
            include?: ("ends" | "reasoning" | "status" | "tools")[];
        };
        StreamWrite: {
            first: number;
            pieces?: components["schemas"]["NewPiece"][];
            keepMs?: number;
        };
        StreamsAppendRequest: {
            writes: components["schemas"]["FencedWrite"][];
        };
        StreamsAppended: {
            outcomes: ("full" | "stale" | "written")[];
        };
        StreamsRead: {
            pages: components["schemas"]["StreamPage"][];
        };
        StreamsReadRequest: {
            streams: components["schemas"]["StreamPosition"][];
            waitMs?: number;
        };
        TakenBack: {
            messageId: string;
        };
        TaskAdmitted: {
            taskId: string;
            taskKey: string;
            messageId: string;
            scopeId: string;
            payload: unknown;
            attempt: number;
            token: string;
            leaseExpiresAt: string;
            deadline: string | null;
            grants: string[];
            consumptions: string[];
            reservations: string[];
            label?: string;
            retryOf?: string;
            requirements?: components["schemas"]["RequirementsView"];
            run?: components["schemas"]["HandlerRun"];
            partition?: string;
            perPartition?: number;
            originId?: string;
            retriedAt?: string;
            traceparent?: string;
            tracestate?: string;
            omitted?: ("label" | "ttl")[];
            redelivered?: boolean;
            hasHook?: boolean;
            emptyHistoryId?: string;
        };
        TaskEvent: {
            eventId: string;
            type: string;
            scopeId: string;
            createdAt: string;
            data: unknown;
        };
        TaskLink: {
            id: string;
            taskKey: string;
            label: string;
        };
        TaskRetried: {
            taskId: string;
            state: "CANCELLED" | "EXPIRED" | "FAILED" | "PENDING" | "RUNNING" | "SUCCEEDED";
            generation: number;
            created: boolean;
            cancelsGroups?: boolean;
        };
        TaskSubmitted: {
            taskId: string;
            state: "CANCELLED" | "EXPIRED" | "FAILED" | "PENDING" | "RUNNING" | "SUCCEEDED";
            created: boolean;
            sameSubmission?: boolean;
        };
        TaskView: {
            id: string;
            taskKey: string;
            scopeId: string;
            mailboxId: string;
            messageId: string;
            state: "CANCELLED" | "EXPIRED" | "FAILED" | "PENDING" | "RUNNING" | "SUCCEEDED";
            attempt: number;
            priority: number;
            subscribers: number;
            createdAt: string;
            deadline: string | null;
            holder?: string;
            leaseExpiresAt?: string;
            delayedUntil?: string;
            workLimit?: string;
            requirements?: components["schemas"]["RequirementsView"];
            outcome?: unknown;
            outcomeReason?: string;
            lastError?: string;
            endedAt?: string;
            label?: string;
            generation?: number;
            retryOf?: string;
            retriedAs?: string;
            traceback?: string;
            input?: unknown;
            startedAt?: string;
            lastHolder?: string;
            ttlMs?: number;
            useRun?: boolean;
            partition?: string;
            perPartition?: number;
            postponed?: boolean;
            lastEvent?: components["schemas"]["TaskEvent"];
            originId?: string;
            retriedAt?: string;
            resent?: boolean;
            cause?: components["schemas"]["FailureCauseView"];
            steps?: number;
            parentId?: string;
            waitsFor?: components["schemas"]["WaitsFor"];
            limitedBy?: string;
            declinedBy?: string[];
            hookFor?: string;
            hook?: components["schemas"]["HookView"];
            endedHook?: components["schemas"]["EndedHookView"];
            build?: string;
            forkOf?: string;
        };
        Tasks: {
            tasks: components["schemas"]["TaskView"][];
            nextCursor: string | null;
        };
        TasksAdmitManyRequest: {
            scopeId: string;
            mailboxId: string;
            holder: string;
            holderSession: string;
            leaseSeconds?: number | null;
            waitMs?: number;
            includeDescendants?: boolean;
            historyFormat?: number | null;
            build?: string | null;
            leftovers?: boolean;
            onExpiry?: "CHARGE" | "RELEASE";
            maxTasks: number;
        };
        TasksAdmitRequest: {
            scopeId: string;
            mailboxId: string;
            holder: string;
            holderSession: string;
            leaseSeconds?: number | null;
            waitMs?: number;
            includeDescendants?: boolean;
            historyFormat?: number | null;
            build?: string | null;
            leftovers?: boolean;
            onExpiry?: "CHARGE" | "RELEASE";
        };
        TasksAdmitted: {
            tasks: components["schemas"]["TaskAdmitted"][];
            more?: boolean;
        };
        TasksCancelRequest: {
            reason?: string | null;
            discardInput?: boolean;
            byGroup?: boolean;
            ifUnstarted?: boolean;
        };
        TasksDetachRequest: {
            subscriberId: string;
        };
        TasksForkRequest: {
            fromStep: number;
            keepAnswers?: boolean;
        };
        TasksJoinRequest: {
            subscriberId: string;
            scopeId: string;
        };
        TasksReopenRequest: {
            retriedAt?: string | null;
            input?: unknown;
        };
        TasksRestoreCostRequest: {
            cost: string;
            estimatedCost?: string;
        };
        TasksRestoreStepsRequest: {
            historyId: string;
            lastRecord: number;
            format?: number | null;
            records?: components["schemas"]["RestoredRecord"][];
            messages?: components["schemas"]["RestoredMessage"][];
            keptUntil?: string | null;
            input?: unknown;
            undone?: boolean;
            forkOf?: string | null;
            inherited?: number | null;
        };
        TasksRetried: {
            changed: number;
            skipped: number;
            nextCursor: string | null;
            leftOut?: number;
            orphans?: number;
        };
        TasksRetryManyRequest: {
            scopeId?: string | null;
            mailboxId?: string | null;
            limit?: number;
            cursor?: string | null;
            tag?: string | null;
            skipSubAgents?: boolean;
        };
        TasksRetryRequest: {
            fromStep?: number | null;
        };
        TasksSendRequest: {
            topic: string;
            data?: unknown;
            key?: string | null;
            step?: number | null;
            by?: string | null;
            offer?: boolean;
            queue?: string | null;
        };
        TasksSubmitManyRequest: {
            scopeId: string;
            mailboxId: string;
            tasks: components["schemas"]["NewRunTask"][];
        };
        TasksSubmitRequest: {
            taskKey: string;
            input?: unknown;
            deadline?: string | null;
            requirements?: components["schemas"]["Requirements"] | null;
            workLimit?: string | null;
            priority?: number;
            delaySeconds?: number;
            delayMs?: number | null;
            keepPosition?: boolean;
            retriedAt?: string | null;
            originId?: string | null;
            traceparent?: string | null;
            tracestate?: string | null;
            parentId?: string | null;
            unstreamed?: boolean;
            keyedBy?: ("CALLER" | "INPUT" | "SEND") | null;
            label?: string | null;
            useRun?: boolean;
            partition?: string | null;
            perPartition?: number | null;
            subscriberId?: string | null;
            ttlMs?: number | null;
            submissionId?: string | null;
            inputHash?: string | null;
            isRow?: boolean;
            scopeId: string;
            mailboxId: string;
        };
        TasksSubmitted: {
            tasks: components["schemas"]["TaskSubmitted"][];
        };
        TasksWakeDeclinedRequest: {
            cursor?: string | null;
        };
        TimerView: {
            id: string;
            scopeId: string;
            state: "ACKED" | "ARMED" | "CANCELLED" | "EXPIRED" | "FIRED";
            fireAt: string;
            now: string;
            name?: string;
            token?: string;
            firedAt?: string;
            everySeconds?: number;
            cron?: string;
            timeZone?: string;
            missed?: string;
            nextFireAt?: string;
        };
        TimersAckRequest: {
            token: string;
        };
        TimersCreateRequest: {
            scopeId: string;
            afterSeconds?: number | null;
            at?: string | null;
            everySeconds?: number | null;
            cron?: string | null;
            timeZone?: string | null;
            missed?: ("CATCH_UP" | "SKIP") | null;
            imported?: boolean;
        };
        TimersDeclareRequest: {
            scopeId: string;
            afterSeconds?: number | null;
            at?: string | null;
            everySeconds?: number | null;
            cron?: string | null;
            timeZone?: string | null;
            missed?: ("CATCH_UP" | "SKIP") | null;
            imported?: boolean;
            update?: boolean;
            temporary?: boolean;
        };
        TimersPollRequest: {
            scopeId: string;
            waitMs?: number;
            limit?: number;
        };
        TreeProgress: {
            jobId: string;
            queue: string;
            state: "cancelled" | "expired" | "failed" | "limited" | "queued" | "retrying" | "succeeded" | "waiting" | "working";
            hasWorker?: boolean;
            attempt?: number;
            retryAt?: string;
            cause?: "cap" | "diverged" | "error" | "provider";
            subAgents: components["schemas"]["Progress"][];
        };
        Trouble: {
            kind: "BARRIER" | "BUDGET" | "COOLDOWN" | "DEAD" | "DECLINED" | "DISK" | "FAILED" | "LOST" | "MEMORY" | "NODE" | "NO_WORKER" | "RETENTION" | "STARVED" | "STORAGE" | "STUCK";
            severity: "bad" | "warn";
            id: string;
            name: string;
            message: string;
            since?: string;
            scopeId?: string;
            label?: string;
            holder?: string;
            attempt?: number;
            maxAttempts?: number;
            usualMs?: number;
            lost?: components["schemas"]["Lost"][];
            count?: number;
            waiting?: number;
            units?: number;
            free?: number;
            heldBy?: components["schemas"]["HeldBy"][];
            until?: string;
            reason?: string;
            currency?: string;
            scale?: number;
            limitMinor?: string;
            spentMinor?: string;
            reservedMinor?: string;
            limit?: string;
            spent?: string;
            reserved?: string;
            arrived?: number;
            target?: number;
            missingFormat?: number;
            builds?: string[];
        };
        UnitsGranted: {
            grantId: string;
            permitId: string;
            scopeId: string;
            token: string;
            generation: number;
            units: number;
            leaseExpiresAt: string;
        };
        UnitsNeeded: {
            name: string;
            units: number;
        };
        UsageHere: {
            space: components["schemas"]["SpaceUsage"];
            organization: components["schemas"]["OrganizationUsage"];
        };
        Used: {
            used: number;
            limit: number | null;
        };
        UsedMoney: {
            name: string;
            amount: string;
        };
        UsedUnits: {
            name: string;
            units: number;
            cooldownMs?: number | null;
        };
        Uses: {
            uses: {
                [key: string]: string[];
            };
        };
        Void: {
            budgetId: string;
            reservationId: string;
            workKey: string;
            transient?: boolean;
        };
        Voided: {
            reservationId: string;
            state: "ACTIVE" | "RELEASED" | "SETTLED" | "VOIDED";
            releasedMinor: string;
            released?: string;
        };
        WaitingCount: {
            count: number;
            partial: boolean;
        };
        Waits: {
            now: string;
            waiting: components["schemas"]["PoolPlace"][];
            waitingAllowances: components["schemas"]["AllowancePlace"][];
            waitingClaims: components["schemas"]["ClaimPlace"][];
            waitingBarriers: components["schemas"]["BarrierWait"][];
            runningOnce: components["schemas"]["OnceRun"][];
            nextCursor: string | null;
            waitingBudgets?: components["schemas"]["BudgetPlace"][];
        };
        WaitsFor: {
            messages: components["schemas"]["AwaitedMessage"][];
            tasks: components["schemas"]["TaskLink"][];
            groups: components["schemas"]["AwaitedGroup"][];
        };
        WaitsReportRequest: {
            token: string;
            waits: components["schemas"]["BlockingWait"][];
            claimKey?: string;
            onceKey?: string;
            checkpoint?: string;
        };
        WaitsReported: {
            checkpoint: string;
            pendingIn: string[];
            againMs?: number;
            suspected?: string;
        };
        Wanted: {
            count: number;
            could: boolean;
            requirements?: components["schemas"]["RequirementsView"];
            workLimit?: string;
            shortages: components["schemas"]["Short"][];
        };
        Withdrawn: {
            messageId: string | null;
            messageIds?: string[];
        };
        WorkLimitView: {
            id: string;
            name: string;
            scopeId: string;
            maxOutstanding: number;
            outstanding: number;
        };
        WorkLimits: {
            workLimits: components["schemas"]["WorkLimitView"][];
        };
        WorkLimitsChangeRequest: {
            maxOutstanding: number;
        };
        WorkLimitsCreateRequest: {
            name: string;
            scopeId: string;
            maxOutstanding: number;
        };
        WorkWatchRequest: {
            messageIds?: string[];
            scopeIds?: string[];
            waitMs?: number;
        };
        Worker: {
            holder: string;
            keys: string[];
            earliestLeaseExpiry: string;
            holds: components["schemas"]["Holding"][];
        };
        Routes: {
            "GET /allowance-waiters/{waiterId}": {
                query: {
                    waitMs?: number;
                };
                response: components["schemas"]["AllowanceWaiterView"];
            };
            "POST /allowance-waiters/{waiterId}/cancel": {
                response: components["schemas"]["AllowanceWaiterView"];
            };
            "GET /allowances": {
                response: components["schemas"]["Allowances"];
            };
            "POST /allowances": {
                body: components["schemas"]["AllowancesCreateRequest"];
                response: components["schemas"]["AllowanceSettings"];
            };
            "PUT /allowances/by-name/{name}": {
                body: components["schemas"]["AllowancesDeclareRequest"];
                response: components["schemas"]["AllowanceSettings"];
            };
            "DELETE /allowances/{allowanceId}": {
                response: components["schemas"]["ResourceDeleted"];
            };
            "GET /allowances/{allowanceId}": {
                query: {
                    key?: string;
                };
                response: components["schemas"]["AllowanceView"];
            };
            "PATCH /allowances/{allowanceId}": {
                body: components["schemas"]["AllowancesChangeRequest"];
                response: components["schemas"]["AllowanceSettings"];
            };
            "POST /allowances/{allowanceId}/consume": {
                body: components["schemas"]["AllowancesConsumeRequest"];
                response: components["schemas"]["AllowanceConsumed"];
            };
            "POST /allowances/{allowanceId}/cooldown": {
                body: components["schemas"]["AllowancesCoolDownRequest"];
                response: components["schemas"]["AllowanceCooledDown"];
            };
            "POST /allowances/{allowanceId}/wait": {
                body: components["schemas"]["AllowancesWaitRequest"];
                response: components["schemas"]["AllowanceWaiterView"];
            };
            "POST /barriers": {
                body: components["schemas"]["BarriersCreateRequest"];
                response: components["schemas"]["BarrierView"];
            };
            "PUT /barriers/by-name/{name}": {
                body: components["schemas"]["BarriersDeclareRequest"];
                response: components["schemas"]["BarrierView"];
            };
            "GET /barriers/{barrierId}": {
                query: {
                    waitMs?: number;
                    epoch?: number;
                };
                response: components["schemas"]["BarrierView"];
            };
            "POST /barriers/{barrierId}/arrive": {
                body: components["schemas"]["BarriersArriveRequest"];
                response: components["schemas"]["BarrierView"];
            };
            "POST /barriers/{barrierId}/reset": {
                body: components["schemas"]["BarriersResetRequest"];
                response: components["schemas"]["BarrierView"];
            };
            "POST /batch": {
                body: components["schemas"]["Batch"];
                response: components["schemas"]["BatchResults"];
            };
            "GET /budgets": {
                response: components["schemas"]["Budgets"];
            };
            "POST /budgets": {
                body: components["schemas"]["BudgetsCreateRequest"];
                response: components["schemas"]["BudgetSettings"];
            };
            "PUT /budgets/by-name/{name}": {
                body: components["schemas"]["BudgetsDeclareRequest"];
                response: components["schemas"]["BudgetSettings"];
            };
            "DELETE /budgets/{budgetId}": {
                response: components["schemas"]["ResourceDeleted"];
            };
            "GET /budgets/{budgetId}": {
                query: {
                    key?: string;
                };
                response: components["schemas"]["BudgetView"];
            };
            "PATCH /budgets/{budgetId}": {
                body: components["schemas"]["BudgetsChangeRequest"];
                response: components["schemas"]["BudgetSettings"];
            };
            "POST /budgets/{budgetId}/charge": {
                body: components["schemas"]["BudgetsChargeRequest"];
                response: components["schemas"]["Settled"];
            };
            "POST /budgets/{budgetId}/key-limit": {
                body: components["schemas"]["BudgetsSetKeyLimitRequest"];
                response: components["schemas"]["BudgetKey"];
            };
            "POST /budgets/{budgetId}/key-spending": {
                body: components["schemas"]["BudgetsRestoreKeyRequest"];
                response: components["schemas"]["BudgetKey"];
            };
            "GET /budgets/{budgetId}/keys": {
                query: {
                    order?: "key" | "spent";
                    limit?: number;
                    cursor?: string;
                    atCap?: boolean;
                };
                response: components["schemas"]["BudgetKeys"];
            };
            "POST /budgets/{budgetId}/reserve": {
                body: components["schemas"]["BudgetsReserveRequest"];
                response: components["schemas"]["Reserved"];
            };
            "POST /budgets/{budgetId}/settle": {
                body: components["schemas"]["BudgetsSettleRequest"];
                response: components["schemas"]["Settled"];
            };
            "POST /budgets/{budgetId}/spending": {
                body: components["schemas"]["BudgetsRestoreSpendingRequest"];
                response: components["schemas"]["SpendingRestored"];
            };
            "POST /budgets/{budgetId}/void": {
                body: components["schemas"]["BudgetsVoidRequest"];
                response: components["schemas"]["Voided"];
            };
            "POST /calls/begin": {
                body: components["schemas"]["CallsBeginRequest"];
                response: components["schemas"]["CallBegun"];
            };
            "POST /calls/end": {
                body: components["schemas"]["CallsEndRequest"];
                response: components["schemas"]["CallEnded"];
            };
            "GET /claims": {
                query: {
                    scopeId: string;
                    key?: string;
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["Claims"];
            };
            "POST /claims": {
                body: components["schemas"]["ClaimsAcquireRequest"];
                response: components["schemas"]["ClaimGranted"];
            };
            "POST /claims/{key}/release": {
                body: components["schemas"]["ClaimsReleaseRequest"];
                response: components["schemas"]["ClaimReleased"];
            };
            "POST /claims/{key}/renew": {
                body: components["schemas"]["ClaimsRenewRequest"];
                response: components["schemas"]["ClaimRenewed"];
            };
            "POST /claims/{key}/revoke": {
                body: components["schemas"]["ClaimsRevokeRequest"];
                response: components["schemas"]["ClaimRevoked"];
            };
            "POST /claims/{key}/verify": {
                body: components["schemas"]["ClaimsVerifyRequest"];
                response: components["schemas"]["ClaimVerified"];
            };
            "GET /events": {
                query: {
                    cursor?: string;
                    limit?: number;
                    types?: string;
                    aggregate?: string;
                    scopeId?: string;
                    order?: "newest" | "oldest";
                    mailboxId?: string;
                };
                response: components["schemas"]["EventPage"];
            };
            "POST /events": {
                body: components["schemas"]["EventsEmitRequest"];
                response: components["schemas"]["EventEmitted"];
            };
            "GET /failed-tasks": {
                query: {
                    scopeId?: string;
                    mailboxId?: string;
                    limit?: number;
                    cursor?: string;
                    tag?: string;
                };
                response: components["schemas"]["FailedTasks"];
            };
            "POST /failed-tasks/retry": {
                body: components["schemas"]["TasksRetryManyRequest"];
                response: components["schemas"]["TasksRetried"];
            };
            "POST /grants/{grantId}/release": {
                body: components["schemas"]["GrantsReleaseRequest"];
                response: components["schemas"]["GrantReleased"];
            };
            "POST /grants/{grantId}/renew": {
                body: components["schemas"]["GrantsRenewRequest"];
                response: components["schemas"]["GrantRenewed"];
            };
            "POST /holds": {
                body: components["schemas"]["HoldsAcquireRequest"];
                response: components["schemas"]["HoldAcquired"];
            };
            "POST /holds/find": {
                body: components["schemas"]["HoldsFindRequest"];
                response: components["schemas"]["HoldFound"];
            };
            "POST /holds/withdraw": {
                body: components["schemas"]["HoldsWithdrawRequest"];
                response: components["schemas"]["HoldWithdrawn"];
            };
            "POST /holds/{holdId}/label": {
                body: components["schemas"]["HoldsLabelRequest"];
                response: components["schemas"]["HoldLabelled"];
            };
            "POST /holds/{holdId}/release": {
                body: components["schemas"]["HoldsReleaseRequest"];
                response: components["schemas"]["HoldSettled"];
            };
            "POST /holds/{holdId}/renew": {
                body: components["schemas"]["HoldsRenewRequest"];
                response: components["schemas"]["HoldRenewed"];
            };
            "POST /holds/{holdId}/settle": {
                body: components["schemas"]["HoldsSettleRequest"];
                response: components["schemas"]["HoldSettled"];
            };
            "POST /idempotency/acknowledge": {
                body: components["schemas"]["IdempotencyAcknowledgeRequest"];
                response: components["schemas"]["ResponsesAcknowledged"];
            };
            "GET /keys": {
                query: {
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["Keys"];
            };
            "POST /keys": {
                body: components["schemas"]["KeysCreateRequest"];
                response: components["schemas"]["KeyView"];
            };
            "DELETE /keys/{keyId}": {
                response: components["schemas"]["Revoked"];
            };
            "POST /keys/{keyId}/rotate": {
                body: components["schemas"]["KeysRotateRequest"];
                response: components["schemas"]["RotatedKey"];
            };
            "GET /limits": {
                query: {
                    name: string;
                };
                response: components["schemas"]["LimitNames"];
            };
            "GET /mailboxes": {
                response: components["schemas"]["MailboxList"];
            };
            "POST /mailboxes": {
                body: components["schemas"]["MailboxesCreateRequest"];
                response: components["schemas"]["MailboxSettings"];
            };
            "PUT /mailboxes/by-name/{name}": {
                body: components["schemas"]["MailboxesDeclareRequest"];
                response: components["schemas"]["MailboxSettings"];
            };
            "GET /mailboxes/{mailboxId}": {
                response: components["schemas"]["MailboxView"];
            };
            "PATCH /mailboxes/{mailboxId}": {
                body: components["schemas"]["MailboxesChangeRequest"];
                response: components["schemas"]["MailboxSettings"];
            };
            "GET /mailboxes/{mailboxId}/dead": {
                query: {
                    reason?: string;
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["DeadMessages"];
            };
            "GET /mailboxes/{mailboxId}/dead/causes": {
                response: components["schemas"]["Causes"];
            };
            "POST /mailboxes/{mailboxId}/dead/discard": {
                body: components["schemas"]["MessagesDiscardManyRequest"];
                response: components["schemas"]["ManyChanged"];
            };
            "POST /mailboxes/{mailboxId}/dead/requeue": {
                body: components["schemas"]["MessagesRequeueManyRequest"];
                response: components["schemas"]["ManyChanged"];
            };
            "POST /mailboxes/{mailboxId}/declined/wake": {
                body: components["schemas"]["TasksWakeDeclinedRequest"];
                response: components["schemas"]["ManyChanged"];
            };
            "PUT /mailboxes/{mailboxId}/job-options": {
                body: components["schemas"]["MailboxesSetJobOptionsRequest"];
                response: components["schemas"]["MailboxSettings"];
            };
            "POST /mailboxes/{mailboxId}/messages": {
                body: components["schemas"]["MessagesSendRequest"];
                response: components["schemas"]["MessageSent"];
            };
            "POST /mailboxes/{mailboxId}/pause": {
                response: components["schemas"]["MailboxSettings"];
            };
            "POST /mailboxes/{mailboxId}/recv": {
                body: components["schemas"]["MessagesReceiveRequest"];
                response: components["schemas"]["Received"];
            };
            "POST /mailboxes/{mailboxId}/resume": {
                response: components["schemas"]["MailboxSettings"];
            };
            "POST /messages/cancellations": {
                body: components["schemas"]["MessagesCancellationsRequest"];
                response: components["schemas"]["Cancellations"];
            };
            "POST /messages/complete-many": {
                body: components["schemas"]["MessagesCompleteManyRequest"];
                response: components["schemas"]["MessagesCompleted"];
            };
            "POST /messages/withdraw": {
                body: components["schemas"]["MessagesWithdrawRequest"];
                response: components["schemas"]["Withdrawn"];
            };
            "GET /messages/{messageId}": {
                response: components["schemas"]["MessageView"];
            };
            "POST /messages/{messageId}/complete": {
                body: components["schemas"]["MessagesCompleteRequest"];
                response: components["schemas"]["MessageSettled"];
            };
            "POST /messages/{messageId}/discard": {
                response: components["schemas"]["DeadMessageState"];
            };
            "GET /messages/{messageId}/failure": {
                query: {
                    token?: string;
                };
                response: components["schemas"]["Failure"];
            };
            "POST /messages/{messageId}/hold-hook": {
                body: components["schemas"]["MessagesHoldHookRequest"];
                response: components["schemas"]["HookHeld"];
            };
            "POST /messages/{messageId}/nack": {
                body: components["schemas"]["MessagesNackRequest"];
                response: components["schemas"]["MessageSettled"];
            };
            "POST /messages/{messageId}/postpone": {
                body: components["schemas"]["MessagesPostponeRequest"];
                response: components["schemas"]["MessageSettled"];
            };
            "POST /messages/{messageId}/renew": {
                body: components["schemas"]["MessagesRenewRequest"];
                response: components["schemas"]["MessageRenewed"];
            };
            "POST /messages/{messageId}/requeue": {
                response: components["schemas"]["DeadMessageState"];
            };
            "POST /messages/{messageId}/steps": {
                body: components["schemas"]["MessagesAppendStepsRequest"];
                response: components["schemas"]["StepsAppended"];
            };
            "POST /messages/{messageId}/take-back": {
                body: components["schemas"]["MessagesTakeBackRequest"];
                response: components["schemas"]["TakenBack"];
            };
            "GET /once": {
                query: {
                    scopeId: string;
                    key: string;
                    waitMs?: number;
                    includeExpired?: boolean;
                };
                response: components["schemas"]["OnceView"];
            };
            "POST /once/acquire": {
                body: components["schemas"]["OnceAcquireRequest"];
                response: components["schemas"]["OnceAcquired"];
            };
            "POST /once/complete": {
                body: components["schemas"]["OnceCompleteRequest"];
                response: components["schemas"]["OnceDone"];
            };
            "POST /once/fail": {
                body: components["schemas"]["OnceFailRequest"];
                response: components["schemas"]["OnceTried"];
            };
            "POST /once/forget": {
                body: components["schemas"]["OnceForgetRequest"];
                response: components["schemas"]["OnceForgotten"];
            };
            "POST /once/release": {
                body: components["schemas"]["OnceReleaseRequest"];
                response: components["schemas"]["OnceTried"];
            };
            "POST /once/renew": {
                body: components["schemas"]["OnceRenewRequest"];
                response: components["schemas"]["OnceRenewed"];
            };
            "GET /ops/attention": {
                response: components["schemas"]["Attention"];
            };
            "GET /ops/cluster": {
                response: components["schemas"]["ClusterHealth"];
            };
            "GET /ops/explain/{id}": {
                response: components["schemas"]["Explained"];
            };
            "GET /ops/history": {
                query: {
                    kind?: "DECISION" | "LOSS" | "TAKEOVER";
                    scopeId?: string;
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["History"];
            };
            "GET /ops/holders": {
                query: {
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["HoldersView"];
            };
            "GET /ops/queues": {
                query: {
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["QueueList"];
            };
            "GET /ops/queues/{mailboxId}": {
                response: components["schemas"]["QueueNow"];
            };
            "GET /ops/runs/{scopeId}": {
                query: {
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["RunView"];
            };
            "GET /ops/storage": {
                response: components["schemas"]["Storage"];
            };
            "GET /ops/uses": {
                query: {
                    ids: string;
                };
                response: components["schemas"]["Uses"];
            };
            "GET /ops/waits": {
                query: {
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["Waits"];
            };
            "GET /permit-waiters/{waiterId}": {
                query: {
                    waitMs?: number;
                };
                response: components["schemas"]["PermitWaiterView"];
            };
            "POST /permit-waiters/{waiterId}/cancel": {
                response: components["schemas"]["PermitWaiterView"];
            };
            "GET /permits": {
                response: components["schemas"]["PoolViews"];
            };
            "POST /permits": {
                body: components["schemas"]["PermitsCreateRequest"];
                response: components["schemas"]["PoolDeclared"];
            };
            "PUT /permits/by-name/{name}": {
                body: components["schemas"]["PermitsDeclareRequest"];
                response: components["schemas"]["PoolDeclared"];
            };
            "DELETE /permits/{permitId}": {
                response: components["schemas"]["ResourceDeleted"];
            };
            "GET /permits/{permitId}": {
                query: {
                    key?: string;
                };
                response: components["schemas"]["PoolView"];
            };
            "PATCH /permits/{permitId}": {
                body: components["schemas"]["PermitsResizeRequest"];
                response: components["schemas"]["PoolDeclared"];
            };
            "POST /permits/{permitId}/acquire": {
                body: components["schemas"]["PermitsAcquireRequest"];
                response: components["schemas"]["UnitsGranted"];
            };
            "POST /permits/{permitId}/wait": {
                body: components["schemas"]["PermitsWaitRequest"];
                response: components["schemas"]["PermitWaiterView"];
            };
            "POST /purges": {
                body: components["schemas"]["PurgesCreateRequest"];
                response: components["schemas"]["PurgeView"];
            };
            "GET /purges/{purgeId}": {
                query: {
                    waitMs?: number;
                };
                response: components["schemas"]["PurgeView"];
            };
            "GET /questions": {
                query: {
                    scopeId?: string;
                    mailboxId?: string;
                    taskId?: string;
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["Questions"];
            };
            "GET /questions/{questionId}": {
                query: {
                    scopeId?: string;
                };
                response: components["schemas"]["QuestionView"];
            };
            "PUT /runs/{name}": {
                body: components["schemas"]["RunsJoinRequest"];
                response: components["schemas"]["ScopeView"];
            };
            "GET /schedules": {
                query: {
                    mailboxId?: string;
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["Schedules"];
            };
            "POST /schedules": {
                body: components["schemas"]["SchedulesDeclareRequest"];
                response: components["schemas"]["ScheduleView"];
            };
            "POST /schedules/cancel": {
                body: components["schemas"]["SchedulesCancelRequest"];
                response: components["schemas"]["ScheduleCancelled"];
            };
            "GET /scopes": {
                query: {
                    parentId?: string;
                    state?: "ACTIVE" | "CANCELLED" | "COMPLETED" | "EXPIRED";
                    limit?: number;
                    cursor?: string;
                    order?: "newest" | "oldest";
                    effective?: "ACTIVE" | "CANCELLED" | "COMPLETED" | "EXPIRED";
                    name?: string;
                    key?: string;
                    tag?: string;
                    createdAfter?: string;
                    createdBefore?: string;
                    excludeGroups?: boolean;
                };
                response: components["schemas"]["Scopes"];
            };
            "POST /scopes": {
                body: components["schemas"]["ScopesCreateRequest"];
                response: components["schemas"]["ScopeView"];
            };
            "GET /scopes/{scopeId}": {
                response: components["schemas"]["ScopeView"];
            };
            "GET /scopes/{scopeId}/activity": {
                response: components["schemas"]["Activity"];
            };
            "POST /scopes/{scopeId}/cancel": {
                response: components["schemas"]["ScopeView"];
            };
            "POST /scopes/{scopeId}/complete": {
                response: components["schemas"]["ScopeView"];
            };
            "POST /scopes/{scopeId}/ended-keys": {
                body: components["schemas"]["PurgesRestoreKeyRequest"];
                response: components["schemas"]["EndedKeyRestored"];
            };
            "GET /scopes/{scopeId}/keyed-tasks": {
                query: {
                    exceptTaskId?: string;
                };
                response: components["schemas"]["KeyedTasks"];
            };
            "GET /spending": {
                query: {
                    budgetId?: string;
                    scopeId?: string;
                    by?: "model" | "run" | "tag";
                    period?: "all" | "current" | "previous";
                    limit?: number;
                    cursor?: string;
                    tag?: string;
                };
                response: components["schemas"]["SpendingReport"];
            };
            "POST /streams/append": {
                body: components["schemas"]["StreamsAppendRequest"];
                response: components["schemas"]["StreamsAppended"];
            };
            "POST /streams/read": {
                body: components["schemas"]["StreamsReadRequest"];
                response: components["schemas"]["StreamsRead"];
            };
            "POST /task-groups": {
                body: components["schemas"]["GroupsCreateRequest"];
                response: components["schemas"]["GroupCreated"];
            };
            "GET /task-groups/{groupId}": {
                query: {
                    waitMs?: number;
                };
                response: components["schemas"]["GroupView"];
            };
            "POST /task-groups/{groupId}/close": {
                response: components["schemas"]["GroupView"];
            };
            "POST /task-groups/{groupId}/join-task": {
                body: components["schemas"]["GroupsJoinRequest"];
                response: components["schemas"]["GroupView"];
            };
            "POST /task-groups/{groupId}/seal": {
                response: components["schemas"]["GroupView"];
            };
            "POST /task-groups/{groupId}/tasks": {
                body: components["schemas"]["GroupsSubmitRequest"];
                response: components["schemas"]["GroupSubmitted"];
            };
            "POST /task-groups/{groupId}/tasks/submit-many": {
                body: components["schemas"]["GroupsSubmitManyRequest"];
                response: components["schemas"]["GroupSubmittedMany"];
            };
            "POST /task-groups/{groupId}/tasks/{taskId}/accept": {
                response: components["schemas"]["GroupView"];
            };
            "POST /task-groups/{groupId}/tasks/{taskId}/reject": {
                response: components["schemas"]["GroupView"];
            };
            "GET /tasks": {
                query: {
                    scopeId?: string;
                    mailboxId?: string;
                    state?: "CANCELLED" | "EXPIRED" | "FAILED" | "PENDING" | "RUNNING" | "SUCCEEDED";
                    limit?: number;
                    cursor?: string;
                    order?: "newest" | "oldest";
                    includeDescendants?: boolean;
                    taskKey?: string;
                    parentId?: string;
                    waitsFor?: "message";
                    search?: string;
                    ids?: string;
                    includeEnded?: boolean;
                    build?: string;
                    declined?: boolean;
                    createdAfter?: string;
                    createdBefore?: string;
                };
                response: components["schemas"]["Tasks"];
            };
            "POST /tasks": {
                body: components["schemas"]["TasksSubmitRequest"];
                response: components["schemas"]["TaskSubmitted"];
            };
            "POST /tasks/admit": {
                body: components["schemas"]["TasksAdmitRequest"];
                response: components["schemas"]["TaskAdmitted"];
            };
            "POST /tasks/admit-many": {
                body: components["schemas"]["TasksAdmitManyRequest"];
                response: components["schemas"]["TasksAdmitted"];
            };
            "POST /tasks/submit-many": {
                body: components["schemas"]["TasksSubmitManyRequest"];
                response: components["schemas"]["TasksSubmitted"];
            };
            "GET /tasks/{taskId}": {
                query: {
                    waitMs?: number;
                    started?: boolean;
                };
                response: components["schemas"]["TaskView"];
            };
            "POST /tasks/{taskId}/cancel": {
                body: components["schemas"]["TasksCancelRequest"];
                response: components["schemas"]["TaskView"];
            };
            "GET /tasks/{taskId}/cost": {
                response: components["schemas"]["FamilyCost"];
            };
            "POST /tasks/{taskId}/cost": {
                body: components["schemas"]["TasksRestoreCostRequest"];
                response: components["schemas"]["CostRestored"];
            };
            "POST /tasks/{taskId}/detach": {
                body: components["schemas"]["TasksDetachRequest"];
                response: components["schemas"]["TaskView"];
            };
            "GET /tasks/{taskId}/export": {
                query: {
                    cursor?: string;
                };
                response: components["schemas"]["ExportedJob"];
            };
            "GET /tasks/{taskId}/family": {
                query: {
                    limit?: number;
                    cursor?: string;
                };
                response: components["schemas"]["Family"];
            };
            "POST /tasks/{taskId}/fork": {
                body: components["schemas"]["TasksForkRequest"];
                response: components["schemas"]["TaskView"];
            };
            "POST /tasks/{taskId}/join": {
                body: components["schemas"]["TasksJoinRequest"];
                response: components["schemas"]["TaskView"];
            };
            "POST /tasks/{taskId}/receive-failure": {
                response: components["schemas"]["FailureReceived"];
            };
            "POST /tasks/{taskId}/reopen": {
                body: components["schemas"]["TasksReopenRequest"];
                response: components["schemas"]["TaskRetried"];
            };
            "POST /tasks/{taskId}/retry": {
                body: components["schemas"]["TasksRetryRequest"];
                response: components["schemas"]["TaskRetried"];
            };
            "POST /tasks/{taskId}/send": {
                body: components["schemas"]["TasksSendRequest"];
                response: components["schemas"]["SentToTask"];
            };
            "GET /tasks/{taskId}/steps": {
                query: {
                    afterRecord?: number;
                    afterMessage?: number;
                    bodies?: boolean;
                    token?: string;
                    number?: number;
                };
                response: components["schemas"]["Steps"];
            };
            "POST /tasks/{taskId}/steps": {
                body: components["schemas"]["TasksRestoreStepsRequest"];
                response: components["schemas"]["StepsAppended"];
            };
            "POST /tasks/{taskId}/wake": {
                response: components["schemas"]["TaskView"];
            };
            "POST /timers": {
                body: components["schemas"]["TimersCreateRequest"];
                response: components["schemas"]["TimerView"];
            };
            "PUT /timers/by-name/{name}": {
                body: components["schemas"]["TimersDeclareRequest"];
                response: components["schemas"]["TimerView"];
            };
            "POST /timers/poll": {
                body: components["schemas"]["TimersPollRequest"];
                response: components["schemas"]["FiredTimers"];
            };
            "GET /timers/{timerId}": {
                query: {
                    waitMs?: number;
                };
                response: components["schemas"]["TimerView"];
            };
            "POST /timers/{timerId}/ack": {
                body: components["schemas"]["TimersAckRequest"];
                response: components["schemas"]["TimerView"];
            };
            "POST /timers/{timerId}/cancel": {
                response: components["schemas"]["TimerView"];
            };
            "GET /usage": {
                response: components["schemas"]["UsageHere"];
            };
            "POST /waits/report": {
                body: components["schemas"]["WaitsReportRequest"];
                response: components["schemas"]["WaitsReported"];
            };
            "GET /watch": {
                query: {
                    cursor?: string;
                    types?: string;
                    aggregate?: string;
                    scopeId?: string;
                    limit?: number;
                    waitSeconds?: number;
                    includeTasks?: boolean;
                    mailboxId?: string;
                };
                response: components["schemas"]["EventPage"];
            };
            "GET /watch/stream": {
                query: {
                    cursor?: string;
                    types?: string;
                    aggregate?: string;
                    scopeId?: string;
                    limit?: number;
                    waitSeconds?: number;
                    includeTasks?: boolean;
                    mailboxId?: string;
                };
                response: string;
            };
            "GET /work-limits": {
                response: components["schemas"]["WorkLimits"];
            };
            "POST /work-limits": {
                body: components["schemas"]["WorkLimitsCreateRequest"];
                response: components["schemas"]["WorkLimitView"];
            };
            "GET /work-limits/{workLimitId}": {
                response: components["schemas"]["WorkLimitView"];
            };
            "PATCH /work-limits/{workLimitId}": {
                body: components["schemas"]["WorkLimitsChangeRequest"];
                response: components["schemas"]["WorkLimitView"];
            };
            "POST /work/watch": {
                body: components["schemas"]["WorkWatchRequest"];
                response: components["schemas"]["StoppedWork"];
            };
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
